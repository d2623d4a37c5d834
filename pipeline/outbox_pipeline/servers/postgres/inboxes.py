"""Find the inboxes in a database, and read their positions and counts without reading any event."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from outbox_connectors.definition import TableName
from outbox_pipeline import sql
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.postgres import read_rows


@dataclass(frozen=True, slots=True)
class InboxAccess:
    """An inbox, and a role's privileges on it."""

    schema: str
    name: str
    uses_schema: bool
    may_count: bool  # the role may read the `counted_columns`
    may_list: bool  # the role may read whole dead letters
    owns_tables: bool  # this and the next field are about the current role
    owns_schema: bool
    has_progress: bool = False  # it has the `progress_columns`, which an upgrade adds
    may_read_progress: bool = False

    @property
    def dead_letters(self) -> TableName:
        return TableName(self.schema, f"{self.name}_dead_letter")

    @property
    def groups(self) -> TableName:
        return TableName(self.schema, f"{self.name}_group")

    @property
    def counted_columns(self) -> dict[TableName, tuple[str, ...]]:
        """The columns that `count_dead_letters` reads. They contain nothing from an event."""
        return {self.dead_letters: ("consumer",), self.groups: ("consumer", "group_id")}

    @property
    def positions(self) -> TableName:
        return TableName(self.schema, f"{self.name}_position")

    @property
    def jobs(self) -> TableName:
        return TableName(self.schema, f"{self.name}_job")

    @property
    def progress_columns(self) -> dict[TableName, tuple[str, ...]]:
        """The columns that `read_positions` and `count_incompatible` read, if the inbox has them."""
        if not self.has_progress:
            return {}
        return {
            self.positions: ("group_id", "topic", "partition", "topic_id", "offset"),
            self.jobs: ("consumer", "state", "incompatible"),
        }


@dataclass(frozen=True, slots=True)
class SavedPosition:
    """The offset at which a group continues in a partition, according to its consumer's database."""

    group: str
    topic: str
    partition: int
    topic_id: str
    offset: int


@dataclass(frozen=True, slots=True)
class ConsumerDeadLetters:
    """The number of dead letters of a consumer that reads with the consumer group `group`."""

    inbox: InboxAccess
    group: str
    consumer: str
    count: int
    incompatible: int | None = None  # events that wait for code which can read them; None if not counted


def find(conn: Connection, role: str | None = None) -> list[InboxAccess]:
    """Return the inboxes of all schemas, with the privileges of `role` or else of the current role."""
    return read_rows(conn, InboxAccess, "watch_find_inboxes", role=role)


def count_dead_letters(
    conn: Connection, inbox: InboxAccess, groups: Sequence[str], limit: int
) -> list[ConsumerDeadLetters]:
    """Count up to `limit` dead letters for each of the inbox's consumers that has used one of `groups`.

    Raises Refused if reading the inbox could run an untrusted role's code, and psycopg.Error otherwise.
    """
    query = sql.compose("watch_count_inbox_dead_letters", dead_letter=inbox.dead_letters, group=inbox.groups)
    rows = conn.execute(query, {"groups": list(groups), "limit": limit})
    return [ConsumerDeadLetters(inbox, *row) for row in rows]


def count_incompatible(conn: Connection, inbox: InboxAccess, consumer: str, limit: int) -> int:
    """Count up to `limit` events that a consumer's code cannot read. For errors, see `count_dead_letters`."""
    query = sql.compose("watch_count_inbox_incompatible", job=inbox.jobs)
    ((waiting,),) = conn.execute(query, {"consumer": consumer, "limit": limit})
    return int(waiting)


def read_positions(conn: Connection, inbox: InboxAccess, groups: Sequence[str]) -> list[SavedPosition]:
    """Read the saved positions of these groups. For errors, see `count_dead_letters`."""
    query = sql.compose("watch_read_inbox_positions", positions=inbox.positions)
    return [SavedPosition(*row) for row in conn.execute(query, {"groups": list(groups)})]
