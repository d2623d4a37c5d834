"""Handle each event of the outbox once.

Choose one of three entry points:

- `Consumer` reads from Kafka and calls your handlers.
- `claim` only detects duplicates. Use it in your own transaction, with your own Kafka client.
- `DurableInbox` stores events as jobs in PostgreSQL, for handlers that run for a long time.

The library's own errors are subclasses of `OutboxError`. The exceptions that reject or skip an event
(`Reject` with its subclasses, and `Skip`) are not.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from outbox_connectors.shared.text.masking import Secret
    from outbox_consumers.consumer import Consumer
    from outbox_consumers.durable import Count, DeadJob, DurableInbox, Job
    from outbox_consumers.durable.job_application import WorkerHealth
    from outbox_consumers.errors import (
        Failed,
        FencedConsumer,
        GroupInUse,
        InboxUnusable,
        IncompatiblePayload,
        OutboxError,
        ReadOnlyDatabase,
        Reject,
        RenamedConsumer,
        Skip,
        Stopped,
        Unreachable,
        UnreadablePayload,
        UsageError,
    )
    from outbox_consumers.event import Event
    from outbox_consumers.handlers.middleware import Attempt
    from outbox_consumers.handlers.retry import RetryStrategy
    from outbox_consumers.handlers.settings import DeadLetterLimit, Policies, Timeouts
    from outbox_consumers.inbox.claims import claim, claim_async
    from outbox_consumers.migration import inbox_script
    from outbox_consumers.processes.health import Health
    from outbox_consumers.records.record_layout import RecordLayout
    from outbox_consumers.trial import Result

__all__ = [
    "Attempt",
    "Consumer",
    "Count",
    "DeadJob",
    "DeadLetterLimit",
    "DurableInbox",
    "Event",
    "Failed",
    "FencedConsumer",
    "GroupInUse",
    "Health",
    "InboxUnusable",
    "IncompatiblePayload",
    "Job",
    "OutboxError",
    "Policies",
    "ReadOnlyDatabase",
    "RecordLayout",
    "Reject",
    "RenamedConsumer",
    "Result",
    "RetryStrategy",
    "Secret",
    "Skip",
    "Stopped",
    "Timeouts",
    "Unreachable",
    "UnreadablePayload",
    "UsageError",
    "WorkerHealth",
    "claim",
    "claim_async",
    "inbox_script",
]

# Imported on first use, because pytest imports this package for its plug-in in every suite.
_MODULES = {
    "Attempt": "handlers.middleware",
    "Consumer": "consumer",
    "Count": "durable",
    "DeadJob": "durable",
    "DeadLetterLimit": "handlers.settings",
    "DurableInbox": "durable",
    "Event": "event",
    "Failed": "errors",
    "FencedConsumer": "errors",
    "GroupInUse": "errors",
    "Health": "processes.health",
    "InboxUnusable": "errors",
    "IncompatiblePayload": "errors",
    "Job": "durable",
    "OutboxError": "errors",
    "Policies": "handlers.settings",
    "ReadOnlyDatabase": "errors",
    "RecordLayout": "records.record_layout",
    "Reject": "errors",
    "RenamedConsumer": "errors",
    "Result": "trial",
    "RetryStrategy": "handlers.retry",
    "Secret": "handlers.database",  # which imports it from the contract
    "Skip": "errors",
    "Stopped": "errors",
    "Timeouts": "handlers.settings",
    "Unreachable": "errors",
    "UnreadablePayload": "errors",
    "UsageError": "errors",
    "WorkerHealth": "durable.job_application",
    "claim": "inbox.claims",
    "claim_async": "inbox.claims",
    "inbox_script": "migration",
}

if not TYPE_CHECKING:  # a type checker would accept any name

    def __getattr__(name: str) -> object:
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)

    def __dir__() -> list[str]:
        return [*globals(), *__all__]
