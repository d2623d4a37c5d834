"""Tell for how long the reader of a slot has sent no status update to PostgreSQL. Performs no I/O.

The only trace of an update is `reply_time` in pg_stat_replication, which the reader sets by its own clock.
That clock may be wrong in any way. In pgjdbc up to 42.7.7, and so in Debezium up to 3.5, it stands in 1999
and runs at a thousandth of the real speed (pgjdbc pull request 3906). So silence is measured by how long the
samples show the same value, and the value is read as a time only for the part that no sample covers.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from outbox_pipeline.watch.past.points import Point
from outbox_pipeline.watch.sources.sample import ServerSample

UPDATE_SECONDS = 11.0  # pgjdbc and pg_recvlogical send an update every 10 s by default
TIMEOUT_MARGIN_SECONDS = 10.0  # the server may end a silent session this long after wal_sender_timeout


@dataclass(frozen=True, slots=True)
class Silence:
    """The seconds since the last status update, from two sources."""

    observed: float = 0.0  # between the first and the last sample that show this update
    dated: float = 0.0  # by the reader's clock; 0 if that clock is known to be wrong

    @property
    def seconds(self) -> float:
        """The silence. The reader's clock counts only after an update that was due has not come."""
        return max(self.observed, self.dated) if self.observed >= UPDATE_SECONDS else self.observed


def silence_of(points: Sequence[Point], server: ServerSample) -> Silence:
    """Return for how long the slot's reader has sent no status update; zero if none is known.

    `server` belongs to the same sample as the last of `points`.
    """
    present = points[-1]
    if present.reply_at is None:
        return Silence()

    # Go back to the last sample that shows another update. The silence cannot be older than that sample,
    # than the server's start, or than wal_sender_timeout allows.
    observed = 0.0
    longest_possible = server.clock - server.started_at
    for point in reversed(points):
        if point.wal is None:  # PostgreSQL was not seen
            continue
        if (point.pid, point.reply_at, point.confirmed) != (present.pid, present.reply_at, present.confirmed):
            longest_possible = min(longest_possible, present.at - point.at)
            break
        observed = present.at - point.at
    if timeout := server.settings.wal_sender_timeout:
        longest_possible = min(longest_possible, timeout + TIMEOUT_MARGIN_SECONDS)

    # An age outside these bounds shows that the reader's clock is wrong.
    dated = server.clock - present.reply_at
    return Silence(observed, dated if 0 <= dated <= longest_possible else 0.0)
