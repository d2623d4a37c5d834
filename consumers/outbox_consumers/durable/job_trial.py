"""Run the application's queued jobs in a test."""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from outbox_connectors.record import OutboxEvent
from outbox_consumers import sql
from outbox_consumers.event import Event
from outbox_consumers.failures.dead_letter import event_of
from outbox_consumers.handlers.executor import Call
from outbox_consumers.handlers.transaction import NewTransaction
from outbox_consumers.loop.trial import Result, Trial
from outbox_consumers.records.record_layout import RecordLayout

_COLUMNS: Final = ("event_id", "event_type", "topic", "partition", "offset", "key", "payload", "headers")


@dataclass(frozen=True, slots=True)
class QueuedJobsTrial(Trial):
    """A test run that removes the due jobs from the queue and handles them before the given events."""

    layout: RecordLayout | None

    async def _run(
        self, new_transaction: NewTransaction, call: Call, events: Iterable[Event | OutboxEvent]
    ) -> Result:
        transaction = new_transaction(call.asynchronous)
        try:
            taken = await transaction.execute(
                sql.of(self.table)["durable_take_due"], {"consumer": self.consumer}
            )
            await transaction.commit()
        finally:
            await transaction.close()

        rows = [dict(zip(_COLUMNS, values, strict=True)) for values in taken]
        queued = [event_of(row | {"headers": json.loads(row["headers"])}, self.layout) for row in rows]
        return await Trial._run(self, new_transaction, call, [*queued, *events])
