"""Data classes for a sample of the relay's state in PostgreSQL."""

from __future__ import annotations

from dataclasses import dataclass

DEAD_LETTERS_COUNTED = 10_000  # count no more than this: the table may have grown for months


@dataclass(frozen=True, slots=True)
class StoredPublisher:
    """A database entry that says who published the outbox last: the Debezium connector or the relay."""

    publisher: str  # cdc or relay
    why: str
    at: float  # epoch, the server's clock


@dataclass(frozen=True, slots=True)
class RelaySample:
    """The state of an outbox's relay in PostgreSQL.

    A field is None if it cannot be read or if no relay is set up.
    """

    stored: StoredPublisher | None = None  # None also if no publisher was ever stored
    set_up: bool = False
    unreadable: tuple[str, ...] = ()  # tables that this role may not read
    pipeline: str | None = None  # the pipeline whose relay publishes the outbox
    stripes: int | None = None
    workers: int = 0  # sessions of workers
    held: frozenset[int] = frozenset()  # stripes that have an owner
    switching: bool = False  # a switch to the connector is locking out the workers at this moment
    switch_begun: bool = False  # a switch to the connector has begun and has not ended
    dead_letters: int | None = None  # rows that can never be published; at most DEAD_LETTERS_COUNTED
    dead_letter_ids: tuple[str, ...] = ()  # of the newest ones
    blocking: int | None = None  # dead letters that block later rows of the same aggregate
    unroutable: int | None = None  # dead letters that RabbitMQ has returned
    oldest_seconds: float | None = None  # age of the oldest row; None also if there is none
    oldest_free_seconds: float | None = None  # age of the oldest row that is not blocked by a dead letter

    @property
    def unowned(self) -> int:
        """The number of stripes without a worker."""
        return max(0, (self.stripes or 0) - len(self.held))
