"""Find out, beside the samples, whether a connector that does not read our slot reads another database."""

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
from outbox_pipeline.connect import identity
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.servers import postgres, time_limits
from outbox_pipeline.watch.sources.sample import PostgresSample

APPLICATION_NAME: Final = "outboxctl watch identity"
PAUSE_SECONDS: Final = 30.0  # between two checks, each of which costs Kafka Connect a login
WAIT_SECONDS: Final = 5.0  # a check that takes longer goes on, and a later sample gets its result


@dataclass(frozen=True, slots=True)
class IdentityCheck:
    """The result of asking whether the connector reads another database."""

    evidence: str | None = None  # that it does
    problem: str = ""  # why the session for the check has failed


class IdentitySource:
    """Checks a shard's connector while it does not read its slot. Not thread-safe."""

    def __init__(self, shard: Definition) -> None:
        self._shard = shard
        self._running: Future[IdentityCheck] | None = None
        self._began = -inf
        self._result = IdentityCheck()

    def look(self, seen: PostgresSample, seconds: float) -> IdentityCheck:
        """Return what is known about the database that the connector reads.

        Starts a check in the background if one is due. It waits for that, up to `seconds`, only if the slot
        does not exist. Otherwise the result may be that of an earlier check.
        """
        slot, database = self._shard.postgres.slot, self._shard.postgres.database
        if seen.server.in_recovery or seen.by_relay(slot) or identity.is_streamed(seen.slot(slot), database):
            self._running, self._result = None, IdentityCheck()
            return self._result

        if self._running is None or (self._running.done() and time.monotonic() - self._began > PAUSE_SECONDS):
            self._running, self._began = background_thread.start(self._check), time.monotonic()
            if seen.slot(slot) is None:  # as on most copies, whose first verdict must not advise a recovery
                self.settle(min(seconds, WAIT_SECONDS))

        self.settle(0.0)
        return self._result

    def settle(self, seconds: float) -> bool:
        """Wait for the check that is under way. Return whether the connector is known to read elsewhere."""
        if self._running is not None:
            with suppress(TimeoutError):
                self._result = self._running.result(timeout=max(0.0, seconds))
        return self._result.evidence is not None

    def _check(self) -> IdentityCheck:
        """Have Kafka Connect log in with the connector's configuration, and see where it arrives.

        If that tells nothing, the check may read the heartbeat topic in Kafka for about one heartbeat
        interval. A check that fails keeps the evidence of the one before.
        """
        shard = self._shard
        timeout, patience = time_limits.SAMPLE_ANSWER, time_limits.SAMPLE_REBALANCE
        earlier = self._result.evidence
        try:
            with (
                postgres.connect_as_admin(shard, APPLICATION_NAME, only_look=True) as conn,
                suppress(OutboxError),  # the sample reports a Kafka Connect that does not answer
                ConnectClient(shard.connect, timeout=timeout, patience=patience) as client,
            ):
                return IdentityCheck(identity.why_connector_is_elsewhere(conn, shard, client))
        except OutboxError as error:
            return IdentityCheck(earlier, str(error))
        except psycopg.Error as error:
            return IdentityCheck(earlier, str(postgres.failure(error)))
        return IdentityCheck(earlier)
