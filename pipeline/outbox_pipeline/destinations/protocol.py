"""The interface between the relay and a destination, such as a message broker."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from enum import StrEnum
from threading import Event
from typing import TYPE_CHECKING, ClassVar, Final, NamedTuple, Protocol

from outbox_connectors.definition import Definition
from outbox_connectors.errors import OutboxError, Unreachable
from outbox_connectors.findings import Finding, Problem
from outbox_connectors.record import OutboxEvent, Row
from outbox_connectors.shared.service.metrics import MetricReading
from outbox_connectors.shared.text.shell import Sentence, outboxctl, sentence

if TYPE_CHECKING:
    from outbox_connectors.shared.text.formatting import OnProgress
    from outbox_pipeline.servers import Connection
    from outbox_pipeline.servers.plan import ProvisioningStep, RemovalStep
    from outbox_pipeline.servers.postgres.row_format import RowFormat

# If the broker returns a message because no queue takes it, the dead letter's cause starts with this word.
UNROUTABLE: Final = "unroutable"
_SLOWEST_WITH_PROGRESS: Final = 5  # attempts; the pause is then 1.6 s
_DELIVERED_PER_REJECTED: Final = 4
PROGRESS_DELAY_SECONDS: Final = 2.0  # a progress record that cannot be written in this time is dropped

_NO_CONNECTOR: Final = sentence(
    "there is no connector or slot. Use {} to publish, and {} to monitor it",
    outboxctl("relay"),
    outboxctl("status"),
)
# The commands and options that need Kafka or Kafka Connect, each with what to do instead.
NEED_KAFKA: Final[Mapping[str, str | Sentence]] = {
    **dict.fromkeys(("render", "connectors", "recover", "reshard", "failover-check"), _NO_CONNECTOR),
    **dict.fromkeys(("--postgres-exporter", "--heartbeat-only"), "leave it out"),
    "--topic": "specify the consumer's event types with --type",
    "switch": "if a connector still reads this outbox, run switch with the connector's definition file",
    "write-off": sentence(
        "to discard rejected rows, see {}", outboxctl("dead-letters outbox discard --help")
    ),
    "tail": "use the destination's own tools to inspect its messages",
    "replay": sentence(
        "to publish dead letters again, see {}", outboxctl("dead-letters outbox retry --help")
    ),
}


class Fault(StrEnum):
    """The cause of a rejected batch, which determines how the relay handles it."""

    ROW = "row"  # too large or invalid: it becomes a dead letter, or the relay stops
    TOPIC = "topic"  # missing or forbidden: its rows wait, and the other rows are published
    OTHER = "other"  # like TOPIC, but treated as temporary, for example a time-out


class RefusedBatch(OutboxError):
    """The broker rejected `rows`, or did not confirm them in time. The producer cannot be used any more.

    With Fault.ROW, at least one of these rows can never be published.
    """

    def __init__(self, fault: Fault, cause: str, rows: Sequence[Row]) -> None:
        super().__init__(cause)
        self.fault, self.rows = fault, rows


class BrokenRows(OutboxError):
    """A batch contains undeliverable rows. `found` lists them in order, each with its cause.

    `returned` has the ids of the rows that the broker returned because no queue takes them.
    """

    def __init__(self, found: Sequence[tuple[Row, str]], returned: Collection[str] = ()) -> None:
        super().__init__(found[0][1])
        self.found, self.returned = found, returned


class UnconfirmedBatch(Unreachable):
    """Raised if the broker did not confirm some rows of a batch.

    `delivered` and `rejected` count the rows that the broker accepted and rejected in this attempt.
    """

    def __init__(self, problem: str, *, delivered: int = 0, rejected: int = 0) -> None:
        super().__init__(problem)
        self.delivered, self.rejected = delivered, rejected

    def attempts_to_count(self, earlier: int) -> int:
        """Return the failure count to use for calculating the next retry delay.

        `earlier` is the previous count. The delay adapts to how fast a full queue drains. It grows until the
        broker accepts several times as many messages as it rejects, and then shrinks again.
        """
        if not self.delivered:
            return earlier
        worthwhile = self.delivered >= _DELIVERED_PER_REJECTED * self.rejected
        return max(0, min(earlier, _SLOWEST_WITH_PROGRESS) - (2 if worthwhile else 0))


class Producer(ABC):
    """Publishes one batch of a stripe at a time. `send` and `wait` run in a thread.

    After each call, even a failed one, the worker reads and resets `confirmed` and `sent_again`. Only the
    confirmed rows leave the outbox. The others are read again for a later batch.
    """

    def __init__(self) -> None:
        self.closed = Event()
        self.confirmed: list[str] = []  # the ids of the rows that the broker has stored durably
        self.sent_again = 0  # events

    @abstractmethod
    def send(self, rows: Sequence[Row], failures: int) -> Sequence[Row]:
        """Publish rows, preserving their order within each aggregate.

        If `rows` is empty, this only prepares for the first batch. If the broker is slow, this may return the
        rows that are still in flight. The worker then calls `wait`, and uses another producer for other
        aggregate types.

        Raises RefusedBatch, BrokenRows or Unreachable. `failures` is the number of earlier attempts that
        raised RefusedBatch.
        """

    def wait(self) -> Sequence[Row]:
        """Keep waiting for the rows in flight. The return value and exceptions are the same as for `send`."""
        return ()

    def close(self) -> None:
        """Stop publishing, even if a call is in progress. Does not block."""
        self.closed.set()


@dataclass(frozen=True, slots=True)
class Producers:
    """The callbacks that all stripes of a worker share. None of them blocks."""

    create: Callable[[int, RowFormat], Producer]  # for a stripe
    is_cut_off: Callable[[], bool] = lambda: False  # if so, other workers should take over
    write_progress: Callable[[int, int, str], None] = lambda stripe, database, description: None


class ProgressRecord(NamedTuple):
    """A sign of life from the worker that owns a stripe."""

    database: int  # see `relay.other_databases`
    description: str
    offset: int


@dataclass(frozen=True, slots=True)
class DestinationNames:
    """The names that the watch uses when it reports on a destination. The defaults are for Kafka."""

    name: str = "kafka"
    servers: tuple[str, ...] = ("connect", "kafka")  # those that are sampled besides PostgreSQL
    holder: str = "topic"  # the term for the place that holds a published event
    parts: tuple[tuple[str, str], ...] = ()  # kind and name of what is shown when there is no sample
    why_behind: Problem | None = None  # used if the watch's samples do not show the cause

    @property
    def only_relay(self) -> bool:
        """True if no connector can publish to this destination, so that the relay is required."""
        return "connect" not in self.servers


class Part(NamedTuple):
    """A line of `outboxctl status`."""

    kind: str
    name: str
    state: str
    numbers: str = ""


@dataclass(frozen=True, slots=True)
class DestinationSample:
    """The state of a destination, as read by `status`, `watch` and `doctor`."""

    parts: tuple[Part, ...] = ()  # the destination itself, followed by its parts, such as queues
    faults: tuple[Finding, ...] = ()  # with the keys of its verdicts as codes
    notes: tuple[str, ...] = ()  # what could not be read
    readings: tuple[MetricReading, ...] = ()
    document: Mapping[str, object] = field(default_factory=dict)  # under its name in `status --json`


class DestinationSource(Protocol):
    """Collects status samples from a destination, and may keep connections open between samples.

    `look` raises Unreachable on failure.
    """

    def look(self) -> DestinationSample: ...

    def close(self) -> None: ...


class Destination(ABC):
    """Base class for the relay's destinations. Creating an instance does not open a connection.

    The default methods suit a destination that receives each event at least once and cannot be read back.
    """

    unsupported: ClassVar[Mapping[str, str | Sentence]] = NEED_KAFKA  # some or all of them

    def __init__(self, definition: Definition) -> None:
        self.definition = definition

    @abstractmethod
    def steps(self, stripes: int, *, add_partitions: bool, has_publisher: bool) -> Iterable[ProvisioningStep]:
        """Return the steps that create the destination's objects. They run after the steps for PostgreSQL.

        Partitions are added to existing event topics only if `add_partitions` is set. If `has_publisher` is
        False, no step may recommend `apply`, which would create a connector.
        """

    @abstractmethod
    def removals(self, shards: Sequence[Definition], *, data: bool) -> Iterable[tuple[str, str, RemovalStep]]:
        """Return (kind, name, step) for each object to destroy. Events are deleted only if `data` is set."""

    def find_further_removals(self, shards: Sequence[Definition]) -> Iterable[tuple[str, str, RemovalStep]]:
        """Query the broker for any objects that `destroy --data` must handle but `removals` does not list."""
        return ()

    def check_definition(self) -> None:
        """Raise Refused if the relay does not support the definition's record format. Opens no connection."""
        return

    @abstractmethod
    def admit(self) -> None:
        """Raise OutboxError if the relay cannot currently publish to this destination."""

    def read_progress(self) -> dict[int, list[ProgressRecord]]:
        """Return the latest progress records of each stripe, oldest first.

        Raises OutboxError within a few seconds if the records cannot be read.
        """
        return {}

    def count_published(self, conn: Connection) -> int | None:
        """Count the outbox rows that the destination already has, or return None if it cannot be searched."""
        return None

    @abstractmethod
    def open_producers(self, on_progress: OnProgress) -> AbstractContextManager[Producers]:
        """Open the resources that all stripes of a worker share."""

    @abstractmethod
    def route(self, event: OutboxEvent) -> dict[str, str]:
        """Return where an event would be published, for the output of `outboxctl send`."""

    @abstractmethod
    def names(self) -> DestinationNames:
        """Return the names that the watch uses for this destination."""

    def read_risks(self) -> Iterable[Finding]:
        """Return warnings about this destination for `doctor` and `relay --init`. May raise Unreachable."""
        return ()

    def source(self) -> DestinationSource | None:
        """Return a sampler for this destination, or None if the watch has a built-in one."""
        return None
