"""Handle each event of the outbox once.

Choose one of four entry points:

- `Consumer` reads from Kafka and calls your handlers.
- `Consumer.batches` reads from Kafka and yields batches of events to a loop that you write.
- `claim` only detects duplicates. Use it in your own transaction, with your own Kafka client.
- `DurableInbox` stores events as jobs in PostgreSQL, for handlers that run for a long time.
"""

from outbox_consumers.consumer import Consumer
from outbox_consumers.durable import DurableInbox, Job
from outbox_consumers.errors import Reject, Skip
from outbox_consumers.event import Event
from outbox_consumers.failures.dead_letter import DeadLetterLimit
from outbox_consumers.handlers.retry import RetryStrategy
from outbox_consumers.inbox.claims import claim, claim_async
from outbox_consumers.loop.trial import Result
from outbox_consumers.records.record_layout import RecordLayout

__all__ = [
    "Consumer",
    "DeadLetterLimit",
    "DurableInbox",
    "Event",
    "Job",
    "RecordLayout",
    "Reject",
    "Result",
    "RetryStrategy",
    "Skip",
    "claim",
    "claim_async",
]
