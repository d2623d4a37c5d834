"""The names of the relay's PostgreSQL and Kafka objects.

Kafka names are derived from the pipeline's name. PostgreSQL names are derived from the outbox table's name
instead. If two pipelines are set up on the same table by mistake, they get the same objects and can detect
the conflict.
"""

from __future__ import annotations

from dataclasses import dataclass

from psycopg import sql

from outbox_connectors.definition import Definition
from outbox_pipeline.outbox_table import relay_settings_name


@dataclass(frozen=True, slots=True)
class RelayNames:
    """The names of one relay's objects. Table names are unqualified and belong to the outbox's schema."""

    schema: str
    outbox: str
    pipeline: str

    @property
    def settings(self) -> str:
        """The one-row table that stores the pipeline name and the number of shards."""
        return relay_settings_name(self.outbox)

    @property
    def batch(self) -> str:
        """The table that stores each shard's in-flight batch."""
        return f"{self.outbox}_relay_batch"

    @property
    def publisher(self) -> str:
        """The one-row table that stores the last publisher of the outbox."""
        return f"{self.outbox}_road"

    @property
    def dead_letter(self) -> str:
        """The table of rows that can never be published."""
        return f"{self.outbox}_dead_letter"

    @property
    def history(self) -> str:
        """The table that `--mode archive` moves published rows to."""
        return f"{self.outbox}_history"

    @property
    def index(self) -> str:
        """The index by which the relay reads rows in order."""
        return f"{self.outbox}_relay_order"

    @property
    def blocking_index(self) -> str:
        """The index used to find aggregates that are blocked by a dead letter."""
        return f"{self.outbox}_dead_letter_blocks"

    @property
    def notify(self) -> str:
        """The trigger function that wakes the relay."""
        return f"{self.outbox}_wake_relay"

    @property
    def channel(self) -> str:
        """The channel of LISTEN and NOTIFY, at most 63 bytes."""
        return f"{self.schema}.{self.outbox}".encode()[:63].decode(errors="ignore")

    @property
    def lock(self) -> str:
        """The text from which the advisory locks of workers and shards are derived."""
        return f"outbox-relay {self.schema}.{self.outbox}"

    @property
    def group(self) -> str:
        """The group.id of clients that read the progress topic; they commit no offsets."""
        return f"{self.pipeline}.relay"

    @property
    def progress_topic(self) -> str:
        """The topic that records the relay's progress, with one partition per shard.

        The last record of a partition holds the number of the shard's last batch.
        """
        return f"{self.pipeline}.relay"

    def transactional_id(self, shard: int) -> str:
        """Return a shard's Kafka `transactional.id`, which lets a new producer fence its predecessor."""
        return f"{self.pipeline}.relay.{shard}"

    def qualified(self, name: str) -> sql.Identifier:
        """Return `name` as an SQL identifier qualified with the outbox's schema."""
        return sql.Identifier(self.schema, name)


def relay_names(definition: Definition) -> RelayNames:
    """Return the names of the objects of a pipeline's relay."""
    table = definition.outbox.table
    return RelayNames(table.schema, table.name, definition.pipeline)


def shard_of(shards: int, key: sql.Composable | None = None) -> sql.Composed:
    """Build the SQL expression that hashes a row's key to a shard number.

    The index and all queries must use this same expression. `key` defaults to the aggregate_id column. A NULL
    key also maps to a shard, so that no row is overlooked.
    """
    text = sql.SQL("((hashtext(coalesce({key}, ''::text)) & 2147483647) %% {shards})")
    return text.format(key=key or sql.SQL("aggregate_id"), shards=sql.Literal(shards))
