"""Plan an index on a table that is in use. `pipeline.build_index` executes the statements.

PostgreSQL cannot build an index on a partitioned table CONCURRENTLY. The documented workaround is to create
the index on the parent only, build an index on each partition, and attach each of those indexes (PostgreSQL
docs, "Partition Maintenance"). If a build was interrupted, the next plan resumes it.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final, LiteralString

from psycopg import sql

from outbox_connectors.definition import Outbox, Partitioning, TableName
from outbox_pipeline import sql as statements
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.plan import FieldChange, ObjectPlan, State, text_of
from outbox_pipeline.servers.postgres import auxiliary_tables, read_rows

KIND = "index"

_CONCURRENT: Final = re.compile(r"--.*\n(CREATE|DROP) INDEX CONCURRENTLY ")


@dataclass(frozen=True, slots=True)
class IndexPart:
    """A table or one of its partitions, and the state of the index on it."""

    oid: int
    parent: int | None
    schema: str
    name: str
    partitioned: bool
    empty: bool  # has no page
    index: str  # the name that its index has, or is to get
    valid: bool | None  # None if the index does not exist
    attached: bool
    taken_by: str | None = None  # another table whose index has that name


def read(conn: Connection, table: TableName, name: str) -> list[IndexPart]:
    """Read the state of index `name` on a table and its partitions, parents first.

    `name` must be the table's name plus a suffix. A missing table is treated as empty and unindexed.
    """
    values = {
        "table": sql.Identifier(table.schema, table.name).as_string(None),
        "index": sql.Identifier(table.schema, name).as_string(None),
        "suffix": name.removeprefix(table.name),
    }
    root, *partitions = read_rows(conn, IndexPart, "read_index_parts", **values) or [
        of_new_table(table, name)
    ]
    if root.valid is None:  # a table that is renamed keeps the names of its indexes
        owner = conn.execute(statements.get("read_table_of_index"), {"index": values["index"]}).fetchone()
        root = replace(root, taken_by=owner[0] if owner else None)
    return [root, *partitions]


def of_new_table(table: TableName, name: str) -> IndexPart:
    """Describe an empty table without the index."""
    return IndexPart(0, None, table.schema, table.name, False, True, name, None, False)


def plan(parts: Sequence[IndexPart], columns: sql.Composable, *, brin: bool = False) -> ObjectPlan:
    """Plan the statements that make the index valid. `columns` may hold expressions too. No I/O."""
    # Every query reads the pages that a BRIN index has not summarized, so they must not wait for a VACUUM.
    key = sql.SQL("USING brin ({}) WITH (autosummarize = on)" if brin else "({})").format(columns)
    root = parts[0]
    name = f"{root.schema}.{root.index}"
    if root.valid:
        return ObjectPlan(KIND, name, State.PRESENT)

    if root.taken_by:
        new_name = sql.Identifier(f"{root.taken_by}_{root.index}")
        rename = sql.SQL("ALTER INDEX {} RENAME TO {}").format(_qualified(root), new_name)
        remedy = f"execute this statement, then run the command again: {rename.as_string(None)}"
        why = f"an index of table {root.taken_by} has this name"
        return ObjectPlan(KIND, name, State.BLOCKED, why=why, remedy=remedy)

    if all(part.empty and part.valid is None for part in parts):
        # There is nothing to build, and CONCURRENTLY would wait for every older snapshot in the database.
        ddl: tuple[sql.Composed, ...] = (_statement("create_index", root, key),)
    else:
        ddl = tuple(_completion(root, parts, key))

    if root.valid is None:
        return ObjectPlan(KIND, name, State.MISSING, statement=text_of(ddl), sql=ddl)
    changes = (FieldChange("state", "invalid", "valid"),)
    return ObjectPlan(KIND, name, State.DIFFERENT, changes=changes, statement=text_of(ddl), sql=ddl)


def is_concurrent(statement: sql.Composed) -> bool:
    """Return whether a statement runs CONCURRENTLY, and must therefore be executed outside a transaction."""
    return _CONCURRENT.match(statement.as_string(None)) is not None


def _completion(part: IndexPart, parts: Sequence[IndexPart], key: sql.Composable) -> Iterator[sql.Composed]:
    """Yield the statements that make the index valid on `part` and on the partitions below it."""
    if part.valid:
        return

    if not part.partitioned:
        if part.valid is not None:  # an interrupted build has left an invalid index
            yield _statement("drop_index_concurrently", part, key, index=_qualified(part))
        yield _statement("create_index_concurrently", part, key)
        return

    if part.valid is None:
        yield _statement("create_partitioned_index", part, key)
    for child in (other for other in parts if other.parent == part.oid):
        yield from _completion(child, parts, key)
        if not child.attached:
            yield _statement("attach_index", child, key, index=_qualified(child), parent=_qualified(part))


def _qualified(part: IndexPart) -> sql.Identifier:
    return sql.Identifier(part.schema, part.index)


def _statement(
    name: LiteralString, part: IndexPart, key: sql.Composable, **places: sql.Composable
) -> sql.Composed:
    own = {"index": sql.Identifier(part.index), "table": sql.Identifier(part.schema, part.name)}
    return statements.compose(name, key=key, **own | places)


@dataclass(frozen=True, slots=True)
class WantedIndex:
    """A single-column index. Its name is the table's name plus `suffix`."""

    table: TableName
    suffix: str
    column: str
    brin: bool
    only_for_pruning: bool = False

    @property
    def name(self) -> str:
        return f"{self.table.name}_{self.suffix}"

    def plan(self, parts: list[IndexPart]) -> ObjectPlan:
        return plan(parts, sql.Identifier(self.column), brin=self.brin)

    def on_new_table(self) -> tuple[sql.Composed, ...]:
        return self.plan([of_new_table(self.table, self.name)]).sql


def outbox_indexes(outbox: Outbox) -> Iterator[WantedIndex]:
    """Yield the outbox's position and age indexes. An adopted table's own columns are not indexed."""
    yield from _position_index(outbox, outbox.table)
    # A BRIN index would not do: once the space of pruned rows is reused, every range seems to have old rows.
    if outbox.columns is None and outbox.partition is Partitioning.NONE:
        yield WantedIndex(outbox.table, "age", "occurred_at", brin=False, only_for_pruning=True)


def history_indexes(outbox: Outbox) -> Iterator[WantedIndex]:
    """Yield the indexes on the relay's history table: by position, by id and by age."""
    history = auxiliary_tables.name(outbox.table, "history")
    if outbox.columns and outbox.columns.position not in ("", outbox.column("id")):
        yield WantedIndex(history, "position", outbox.columns.position, brin=True)
    else:
        yield from _position_index(outbox, history)
    yield WantedIndex(history, "id", outbox.column("id"), brin=False)
    yield WantedIndex(history, "age", "relayed_at", brin=False)


def _position_index(outbox: Outbox, table: TableName) -> Iterator[WantedIndex]:
    if outbox.columns is None or outbox.add_position:
        yield WantedIndex(table, "position", "position", brin=True)
