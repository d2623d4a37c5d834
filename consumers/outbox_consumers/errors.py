"""Consumer errors, and the exceptions that a handler raises to reject or skip an event.

OutboxError                            exit code
├── UsageError                         2  an invalid handler or setting
│   └── RefusedSetting                 2  a Kafka property that would lose or skip events
├── Unreachable                        6  PostgreSQL or Kafka does not answer, or denies access
├── Refused
│   ├── ReadOnlyDatabase               7  a standby, or a read-only session
│   ├── RefusedWindow                  7  the inbox would forget ids of events that Kafka can still redeliver
│   ├── GroupInUse                     7  consumers with another inbox are members of the group
│   ├── RenamedConsumer                7  under this name, the consumer would apply events a second time
│   └── UndeclaredPooler               7  the dsn points to a transaction pooler, but pooler=True is not set
└── Failed                             1
    ├── FencedConsumer                 1  Kafka removed this consumer from its group permanently
    ├── HandlerInterrupted             1  a handler timed out or ended with SystemExit; a failed attempt
    ├── InboxUnusable                  1  no inbox table, or one with the wrong definition
    │   └── InboxDenied                6  the database role lacks rights on the inbox
    ├── MissingTopic                   1  a topic does not exist; `running` waits for it
    ├── NoConnection                   1  a handler has no database connection; the event is retried
    ├── NotDelivered                   1  a dead letter was not copied to its topic; the event is retried
    ├── Stopped                        1  an event failed and its handler has on_failure="stop"
    │   ├── TooManyDeadLetters         1  too many events became dead letters
    │   ├── UnknownEventType           1  an event type has no handler, and unknown="fail" is set
    │   └── UntypedRecords             1  no record so far has an event type; the type header may be wrong
    └── CommitNotConfirmed             1  it is unknown whether the effects are committed
        ├── SwallowedDatabaseError     1  a handler caught a database error and continued
        └── TransactionEndedByHandler  1  a handler committed or rolled back

Exception
├── Reject                             raised by a handler: this event can never succeed
│   └── UnreadablePayload              raised by Event for a payload that cannot be read
│       └── IncompatiblePayload        another release could read it, so the event waits
└── Skip                               raised by a handler: done, the event counts as handled
"""

from __future__ import annotations

import logging
from functools import cache

from outbox_connectors.errors import Failed, OutboxError, Refused, Unreachable, UsageError
from outbox_connectors.shared.text.escaping import escape_log_record

# The filter is added here because every module that uses the package's logger imports this one.
logging.getLogger("outbox_consumers").addFilter(escape_log_record)

__all__ = [
    "CommitNotConfirmed",
    "Failed",
    "FencedConsumer",
    "GroupInUse",
    "HandlerInterrupted",
    "InboxDenied",
    "InboxUnusable",
    "IncompatiblePayload",
    "MissingTopic",
    "NoConnection",
    "NotDelivered",
    "OutboxError",
    "ReadOnlyDatabase",
    "RefusedSetting",
    "RefusedWindow",
    "Reject",
    "RenamedConsumer",
    "Skip",
    "Stopped",
    "SwallowedDatabaseError",
    "TooManyDeadLetters",
    "TransactionEndedByHandler",
    "UndeclaredPooler",
    "UnknownEventType",
    "Unreachable",
    "UnreadablePayload",
    "UntypedRecords",
    "UsageError",
]


@cache
def warn_once(message: str) -> None:
    """Log a warning, unless this process has logged the same one before."""
    logging.getLogger("outbox_consumers").warning("%s", message)


class RefusedSetting(UsageError):
    """A Kafka property that would lose, skip or repeat events."""


class UndeclaredPooler(Refused):
    """The dsn points to a connection pooler in transaction mode, but pooler=True is not set."""


class ReadOnlyDatabase(Refused):
    """The consumer cannot write to the database: it is a standby, or the session is read only."""


class RefusedWindow(Refused):
    """Raised if the requested retention period for the inbox is too short.

    The inbox would forget events that Kafka can still redeliver, so duplicates could go undetected.
    """


class RenamedConsumer(Refused):
    """A consumer with another name has handled the same events, so this one could apply them again."""


class GroupInUse(Refused):
    """The consumer's group has members with another inbox, so this consumer would take events from them."""


class InboxUnusable(Failed):
    """The inbox table is missing, has the wrong definition, or is not accessible to this role."""


class InboxDenied(InboxUnusable):
    """The consumer's role lacks rights on the inbox."""

    exit_code = Unreachable.exit_code


class FencedConsumer(Failed):
    """Kafka removed this group member permanently, for example because of a duplicate group.instance.id."""


class HandlerInterrupted(Failed):
    """A handler timed out, or raised an exception such as CancelledError or SystemExit. The attempt fails."""


class Stopped(Failed):
    """An event forced the consumer to stop. After a restart, the consumer resumes at that event."""


class TooManyDeadLetters(Stopped):
    """The dead letter limit was exceeded, which suggests a systemic failure rather than bad events."""


class UnknownEventType(Stopped):
    """Raised if no handler is registered for an event's type and the consumer has unknown="fail"."""


class UntypedRecords(Stopped):
    """The consumer stopped because none of the records that it has read has an event type.

    The consumer is probably looking for the type in the wrong header. It stops instead of skipping the
    records, because with a wrong header name it would skip every event. It also stops if it has the default
    layout, and Connect's JsonConverter has wrapped the payload of its first event.
    """


class MissingTopic(Failed):
    """A topic that the consumer reads, or its dead letter topic, does not exist."""


class NoConnection(Failed):
    """A handler's database connection was lost or could not be established. The event is retried."""


class NotDelivered(Failed):
    """A failed event could not be copied to the dead letter topic.

    The event is not lost: it will be retried.
    """


class CommitNotConfirmed(Failed):
    """The consumer could not confirm that a database transaction was committed.

    The Kafka offsets of the events in the transaction are therefore not stored.
    """


class SwallowedDatabaseError(CommitNotConfirmed):
    """A handler caught a database error and returned normally.

    The error has aborted the transaction, so PostgreSQL would turn a COMMIT into a ROLLBACK.
    """


class TransactionEndedByHandler(CommitNotConfirmed):
    """A handler committed or rolled back, or tried to. Only the consumer may end the transaction."""


class Reject(Exception):
    """Raised by a handler for an event that can never succeed.

    The handler's writes are rolled back and the event becomes a dead letter.
    """


class UnreadablePayload(Reject):
    """A record's payload, key or header is invalid JSON or UTF-8, or the handler cannot read the payload."""


class IncompatiblePayload(UnreadablePayload):
    """A payload has a version that its handler does not take, or does not fit the handler's class.

    Another release may be able to read it. The event is therefore parked with its key, unless the handler has
    on_failure="dead_letter" or "stop".
    """


class Skip(Exception):
    """Raised by a handler to finish an event early. The handler's writes so far are committed.

    If the handler has caught a database error that aborted the transaction, its writes are rolled back
    instead. The event is treated as handled in both cases. If a batch handler raises Skip in a call with
    several events, its writes are rolled back and the events are retried one at a time.
    """
