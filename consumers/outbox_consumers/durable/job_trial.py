"""Run the application's queued jobs in a test."""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Final, TypeVar

from outbox_connectors.record import OutboxEvent
from outbox_connectors.shared.postgres.drivers import Rows, Steps, run_async
from outbox_consumers import sql
from outbox_consumers.event import Event
from outbox_consumers.failures.classification import Disposition
from outbox_consumers.failures.dead_letter import event_of
from outbox_consumers.handlers.executor import Call, Executor
from outbox_consumers.handlers.transaction import NewTransaction
from outbox_consumers.inbox import job_tables
from outbox_consumers.inbox.key_order import KeyQueues
from outbox_consumers.records.record_layout import RecordLayout
from outbox_consumers.trial import Result, Trial, count_failure, make_attempt

T = TypeVar("T")

_COLUMNS: Final = ("event_id", "event_type", "topic", "partition", "offset", "key", "payload", "headers")


@dataclass(frozen=True, slots=True)
class QueuedJobsTrial(Trial):
    """A test run of the jobs that are due at `now`. Each can be cancelled until its turn."""

    layout: RecordLayout | None
    now: datetime | None

    async def _run(
        self, new_transaction: NewTransaction, call: Call, events: Iterable[Event | OutboxEvent]
    ) -> Result:
        async def execute(steps: Steps[T]) -> T:
            transaction = new_transaction(call.asynchronous)
            try:
                outcome = await run_async(transaction, steps)
                await transaction.commit()
                return outcome
            finally:
                await transaction.close()

        result, blocked = Result(), set[bytes]()
        with closing(Executor()) as executor:
            attempts = await self._prepare_attempts(new_transaction, call, executor)
            for position, queue, is_due in await execute(self._list_steps()):
                if (event := await execute(self._read_steps(position))) is None:
                    continue

                remove = partial(self._job_steps, "durable_test_remove", position)
                route = self.routes.find(event.raw_type)
                if not is_due or (queue and bytes(queue) in blocked):
                    result.parked += is_due
                elif route is None:
                    result.skipped += 1
                elif (error := await make_attempt(attempts, call, route, event, remove)) is None:
                    result.processed += 1
                    continue
                elif (outcome := count_failure(result, route, error)) is not Disposition.PARKED:
                    if outcome is Disposition.DEAD_LETTER or event.attempt >= route.max_attempts:
                        await execute(remove())
                        continue
                    await execute(self._job_steps("durable_test_count_failure", position))

                blocked.add(bytes(queue or b""))
        return result

    def _list_steps(self) -> Steps[Rows]:
        yield from job_tables.require_trigger_steps(self.table)
        yield from KeyQueues(self.consumer, self.table).join_timers_steps(self.now)
        return (yield sql.of(self.table)["durable_test_list"], {"consumer": self.consumer, "now": self.now})

    def _read_steps(self, position: int) -> Steps[Event | None]:
        for *values, attempts in (yield from self._job_steps("durable_test_read", position)):
            row = dict(zip(_COLUMNS, values, strict=True))
            event = event_of(row | {"headers": json.loads(row["headers"])}, self.layout)
            event._attempt = attempts + 1
            return event
        return None

    def _job_steps(self, statement: str, position: int) -> Steps[Rows]:
        return (yield sql.of(self.table)[statement], {"position": position})
