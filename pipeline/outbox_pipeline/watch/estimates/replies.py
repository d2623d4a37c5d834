"""Measure the time since a slot's reader last sent PostgreSQL a status update. Performs no I/O.

The only evidence of an update is `reply_time` in pg_stat_replication, which comes from the reader's clock.
That clock is unreliable. In pgjdbc up to 42.7.7 (Debezium up to 3.5), it reports a date in 1999 and runs at a
thousandth of the real speed (pgjdbc pull request 3906).

This module therefore measures how long `reply_time` has stayed the same across samples. The value itself is
used as a timestamp only to extend that period back before the first of those samples.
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
    """The seconds since the last status update, measured in two ways."""

    observed: float = 0.0  # between the first and the last sample that show this update
    dated: float = 0.0  # by the reader's clock; 0 if that clock is known to be wrong

    @property
    def seconds(self) -> float:
        """The best estimate. It relies on the reader's clock only once a status update is overdue."""
        return max(self.observed, self.dated) if self.observed >= UPDATE_SECONDS else self.observed


def silence_of(points: Sequence[Point], server: ServerSample) -> Silence:
    """Return the time since the slot's reader last sent a status update, or zero if that is unknown.

    `server` belongs to the same sample as the last of `points`.
    """
    present = points[-1]
    if present.reply_at is None:
        return Silence()

    # Find the last sample that shows a different update. The silence cannot have started before that sample
    # or before the server started, and cannot last longer than wal_sender_timeout.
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
