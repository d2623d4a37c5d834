"""Measure how long rows have been waiting for the relay, and count its dead letters.

The waiting time is measured by polling, because a timestamp column would be unreliable. An adopted table may
have no such column, an application may backdate its events, and a retried dead letter keeps its original
timestamp.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from threading import Event
from typing import Final

import psycopg

from outbox_connectors.definition import Definition
from outbox_connectors.errors import OutboxError
from outbox_pipeline import sql as statements
from outbox_pipeline.relay import relay_objects
from outbox_pipeline.servers import postgres, time_limits
from outbox_pipeline.servers.postgres import outbox_shape, trust
from outbox_pipeline.servers.state.relay_names import not_blocked, relay_names, stripe_of
from outbox_pipeline.watch.sources.sample import DEAD_LETTERS_COUNTED, waiting_position_of

APPLICATION_NAME: Final = "outboxctl backlog"
READ_SECONDS: Final = 5.0  # between two readings
STATEMENT_MS: Final = 20_000


@dataclass(frozen=True, slots=True)
class BacklogReading:
    """A measurement of the backlog. Rows that are blocked by a dead letter are ignored."""

    oldest_seconds: float
    dead_letters: int
    waiting_position: int = 0  # of the oldest row; 0 if there is none


class WaitTimer:
    """Estimates how long the oldest row has been waiting, from successive readings of the row positions."""

    def __init__(self) -> None:
        self._seen_at: dict[int, float] = {}  # highest position of a reading -> time of that reading

    def measure(self, lowest: int | None, highest: int | None, now: float) -> float:
        """Record the current range of positions, and return how long the oldest row has been waiting."""
        if lowest is None or highest is None:
            self._seen_at.clear()
            return 0.0

        self._seen_at = {position: at for position, at in self._seen_at.items() if position >= lowest}
        self._seen_at.setdefault(highest, now)
        return now - min(self._seen_at.values())


class BacklogReader:
    """Reads the backlog in a separate session, so that neither the broker nor a comparison can delay it.

    `latest` is None before the first reading, and after a reading has failed or timed out.
    """

    def __init__(self, definition: Definition, warn: Callable[[str], None]) -> None:
        self.latest: BacklogReading | None = None
        self._definition, self._warn = definition, warn
        self._timer = WaitTimer()
        self._failures_in_a_row = 0

    def run(self, stop: Event) -> None:
        """Keep `latest` up to date until `stop` is set. Reconnects after an error."""
        while not stop.is_set():
            try:
                self._connect_and_read(stop)
            except (OutboxError, psycopg.Error) as error:
                self._failures_in_a_row += 1
                if self._failures_in_a_row == 2:  # once per outage, and only if reconnecting did not help
                    self._warn(f"the backlog cannot be measured: {' '.join(str(error).split())}")
            finally:
                self.latest = None
            stop.wait(READ_SECONDS)

    def _connect_and_read(self, stop: Event) -> None:
        definition, names = self._definition, relay_names(self._definition)
        with postgres.open_admin_session(
            definition.postgres.admin,
            definition.postgres.database,
            APPLICATION_NAME,
            policy=trust.TrustPolicy.of(definition),
            answer_seconds=time_limits.POSTGRES_SAMPLE,
        ) as conn:
            conn.execute(statements.get("relay_set_backlog_session"), {"milliseconds": str(STATEMENT_MS)})
            shape = outbox_shape.read(conn, definition.outbox)
            stripes = relay_objects.read_current_options(conn, definition).stripes
            query = shape.statement(
                "relay_read_backlog",
                rows=shape.rows(),
                stripe_of=stripe_of(stripes),
                not_blocked=not_blocked(names),
                dead_letter=names.qualified(names.dead_letter),
            )
            values = {"stripes": stripes, "limit": DEAD_LETTERS_COUNTED}

            while not stop.is_set():
                # A plan that was made for the empty table might not suit a large backlog.
                ((lowest, highest, dead_letters),) = conn.execute(query, values, prepare=False)
                waited = self._timer.measure(lowest, highest, time.monotonic())
                self.latest = BacklogReading(waited, dead_letters, waiting_position_of(lowest))
                self._failures_in_a_row = 0
                stop.wait(READ_SECONDS)
