"""The names of the relay's PostgreSQL and Kafka objects.

Kafka objects are named after the pipeline. PostgreSQL objects are named after the outbox table. Two pipelines
that use the same outbox by mistake therefore share the relay's tables, which lets the relay detect the
mistake.
"""

from __future__ import annotations

from dataclasses import dataclass

from psycopg import sql

from outbox_connectors.definition import Definition
from outbox_pipeline import sql as statements
from outbox_pipeline.outbox_table import relay_settings_name


@dataclass(frozen=True, slots=True)
class RelayNames:
    """The names of one relay's objects. Table names are unqualified and belong to the outbox's schema."""

    schema: str
    outbox: str
    pipeline: str

    @property
    def settings(self) -> str:
        """The one-row table that stores the pipeline name and the number of stripes."""
        return relay_settings_name(self.outbox)

    @property
    def batch(self) -> str:
        """The table that stores, for each stripe, the batch of rows that is being published."""
        return f"{self.outbox}_relay_batch"

    @property
    def publisher(self) -> str:
        """The name of the one-row table that records who publishes the outbox: relay or connector."""
        return f"{self.outbox}_publisher"

    @property
    def dead_letter(self) -> str:
        """The table of rows that can never be published."""
        return f"{self.outbox}_dead_letter"

    @property
    def history(self) -> str:
        """The table to which the relay moves published rows."""
        return f"{self.outbox}_history"

    @property
    def legacy(self) -> str:
        """The table of rows that the application's poller published before the switch to the relay."""
        return f"{self.outbox}_legacy"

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
        """The LISTEN/NOTIFY channel name, truncated to 63 bytes."""
        return f"{self.schema}.{self.outbox}".encode()[:63].decode(errors="ignore")

    @property
    def lock(self) -> str:
        """The string from which the relay derives the keys of its PostgreSQL advisory locks."""
        return f"outbox-relay {self.schema}.{self.outbox}"

    @property
    def group(self) -> str:
        """The Kafka group.id that the relay uses to read its progress topic.

        This group commits no offsets.
        """
        return f"{self.pipeline}.relay"

    @property
    def progress_topic(self) -> str:
        """The topic in which a running relay writes the id of its database. Each stripe has a partition."""
        return f"{self.pipeline}.relay"

    def qualified(self, name: str) -> sql.Identifier:
        return sql.Identifier(self.schema, name)


def relay_names(definition: Definition) -> RelayNames:
    """Return the names of the tables and other objects that the pipeline's relay uses."""
    table = definition.outbox.table
    return RelayNames(table.schema, table.name, definition.pipeline)


def stripe_of(stripes: int, key: sql.Composable | None = None) -> sql.Composed:
    """Build the SQL expression that assigns an outbox row to one of `stripes` stripes by hashing `key`.

    A NULL key also gets a stripe, so that no row is overlooked. The relay's index is built on this
    expression, so queries must use exactly the same one.
    """
    text = sql.SQL("((hashtext(coalesce({key}, ''::text)) & 2147483647) %% {stripes})")
    return text.format(key=key or sql.SQL("aggregate_id"), stripes=sql.Literal(stripes))


def blocked(names: RelayNames) -> sql.Composed:
    """Build the SQL condition that a dead letter blocks the outbox row `o`."""
    return statements.compose("relay_blocked_condition", dead_letter=names.qualified(names.dead_letter))


def not_blocked(names: RelayNames) -> sql.Composed:
    """Build the negation of `blocked`, which skips the lookup for each row if no dead letter blocks."""
    text = sql.SQL("(NOT EXISTS (SELECT FROM {} WHERE blocks) OR NOT {})")
    return text.format(names.qualified(names.dead_letter), blocked(names))


def internal_topics(definition: Definition) -> set[str]:
    """Return the names of the heartbeat topics, the logical message topics and the relay's progress topic.

    These topics hold no events, even if their names match the `kafka.topic` template.
    """
    shards = definition.whole.shards
    # An adopted connector may write logical messages.
    messages = {f"{shard.connect.topic_prefix}.message" for shard in shards}
    return messages | {shard.heartbeat_topic for shard in shards} | {relay_names(definition).progress_topic}
