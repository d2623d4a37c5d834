"""Check in the background whether a connector that is not reading our slot uses another database."""

from __future__ import annotations

import time
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from typing import Final

import psycopg

from outbox_connectors.definition import Definition
from outbox_connectors.errors import OutboxError
from outbox_connectors.shared.service import background_thread
from outbox_pipeline.connect import source_database
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.servers import postgres, time_limits
from outbox_pipeline.watch.sources.sample import PostgresSample

APPLICATION_NAME: Final = "outboxctl watch identity"
PAUSE_SECONDS: Final = 30.0  # between two checks, because each one makes Kafka Connect log in
WAIT_SECONDS: Final = 5.0  # a slower check keeps running, and a later sample gets its result


@dataclass(frozen=True, slots=True)
class IdentityCheck:
    """The result of checking whether the connector reads another database."""

    evidence: str | None = None  # why the connector appears to read another database
    problem: str = ""  # why the session for the check has failed


class IdentitySource:
    """Checks which database a shard's connector uses, if the slot is not being read. Not thread-safe."""

    def __init__(self, shard: Definition) -> None:
        self._shard = shard
        self._running: Future[IdentityCheck] | None = None
        self._began = -inf
        self._result = IdentityCheck()

    def look(self, seen: PostgresSample, seconds: float) -> IdentityCheck:
        """Return the latest result of checking which database the connector reads.

        Starts a check in the background if one is due. If the slot does not exist, waits up to `seconds` for
        the check. Otherwise the result may come from an earlier check.
        """
        slot, database = self._shard.postgres.slot, self._shard.postgres.database
        if (
            seen.server.in_recovery
            or seen.by_relay(slot)
            or source_database.is_streamed(seen.slot(slot), database)
        ):
            self._running, self._result = None, IdentityCheck()
            return self._result

        if self._running is None or (self._running.done() and time.monotonic() - self._began > PAUSE_SECONDS):
            self._running, self._began = background_thread.start(self._check), time.monotonic()
            if seen.slot(slot) is None:  # typical of a copy, where no verdict may suggest a recovery
                self.settle(min(seconds, WAIT_SECONDS))

        self.settle(0.0)
        return self._result

    def settle(self, seconds: float) -> bool:
        """Wait for the running check, and return whether the connector is known to read another database."""
        if self._running is not None:
            with suppress(TimeoutError):
                self._result = self._running.result(timeout=max(0.0, seconds))
        return self._result.evidence is not None

    def _check(self) -> IdentityCheck:
        """Make Kafka Connect log in with the connector's settings, and check which database it reaches.

        If that is inconclusive, the check may read the heartbeat topic in Kafka for about one heartbeat
        interval. If the check fails, the previous check's evidence is kept.
        """
        shard = self._shard
        timeout, patience = time_limits.SAMPLE_ANSWER, time_limits.SAMPLE_REBALANCE
        earlier = self._result.evidence
        try:
            with (
                postgres.connect_as_admin(shard, APPLICATION_NAME, only_look=True) as conn,
                suppress(OutboxError),  # the sample already reports an unreachable Kafka Connect
                ConnectClient(shard.connect, timeout=timeout, patience=patience) as client,
            ):
                return IdentityCheck(source_database.why_connector_is_elsewhere(conn, shard, client))
        except OutboxError as error:
            return IdentityCheck(earlier, str(error))
        except psycopg.Error as error:
            return IdentityCheck(earlier, str(postgres.failure(error)))
        return IdentityCheck(earlier)
