"""Plan what the reconciliation needs in PostgreSQL: the table of its checkpoint, and its indexes."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from psycopg import sql

from outbox_connectors.definition import Definition, Outbox, TableName
from outbox_pipeline.handle import Pipeline
from outbox_pipeline.provision import indexes, tables
from outbox_pipeline.servers import Connection, admin_rights, auxiliary_tables, wide_publications
from outbox_pipeline.servers.plan import ObjectPlan, State, blocked, on_one_line, text_of

KIND: Final = "checkpoint"
_TABLES: Final = {KIND: "only_row", "expired": "accounted"}  # suffix -> a column by which it is recognised


@dataclass(frozen=True, slots=True)
class WantedIndex:
    """An index on one column, named like its table with a suffix."""

    table: TableName
    suffix: str
    column: str
    brin: bool

    @property
    def name(self) -> str:
        """The index's name, without the schema."""
        return f"{self.table.name}_{self.suffix}"

    def plan(self, parts: list[indexes.IndexPart]) -> ObjectPlan:
        """Plan the index from what `indexes.read` has found. Pure."""
        return indexes.plan(parts, sql.Identifier(self.column), brin=self.brin)

    def on_new_table(self) -> tuple[sql.Composed, ...]:
        """Return the statements that create the index on an empty table."""
        return self.plan([indexes.of_new_table(self.table, self.name)]).sql


def name(definition: Definition) -> TableName:
    """Return the name of the checkpoint's table."""
    return auxiliary_tables.name(definition.outbox.table, KIND)


def plan(conn: Connection, definition: Definition) -> ObjectPlan:
    """Plan the table, and the one in which the watch counts expired records. Reads only catalogs."""
    outbox, table = definition.outbox.table, name(definition)
    missing = []
    for suffix, column in _TABLES.items():
        live = tables.read(conn, found := auxiliary_tables.name(outbox, suffix))
        if live is None:
            missing.append(suffix)
        elif all(one["name"] != column for one in live.columns):
            why = "is a table that apply did not create"
            return blocked(KIND, str(found), why, "give that table another name")
    if not missing:
        return ObjectPlan(KIND, str(table), State.PRESENT)
    create = tuple(statement for suffix in missing for statement in auxiliary_tables.ddl(outbox, suffix))
    rights = admin_rights.read(conn, outbox.schema)
    if harm := wide_publications.read(conn, outbox, *missing).harm:
        return ObjectPlan(
            KIND, str(table), State.BLOCKED, why=harm, remedy=wide_publications.REMEDY, guarded=True
        )
    if rights.schema_exists and not rights.create_in_schema:
        why = f"{rights.role} may not create tables in schema {outbox.schema}"
        return blocked(KIND, str(table), why, on_one_line(create))
    return ObjectPlan(KIND, str(table), State.MISSING, statement=text_of(create), sql=create)


def add(pipeline: Pipeline) -> None:
    """Create the table for an adopted connector, whose plan does not list it, or warn if it cannot be."""
    if pipeline.definition.ownership.our_connector:
        return
    planned = plan(pipeline.conn, pipeline.definition)
    if planned.state is State.BLOCKED:
        pipeline.say(f"warning: no checkpoint can be stored in table {planned.name}: {planned.why}")
    for statement in planned.sql:
        pipeline.conn.execute(statement)
    if planned.sql:
        pipeline.say(f"{KIND} {planned.name}: created")


def outbox_indexes(outbox: Outbox) -> Iterator[WantedIndex]:
    """Yield the index by which new rows are found, unless the column `position` is somebody else's."""
    if outbox.columns is None or outbox.add_position:
        yield WantedIndex(outbox.table, "position", "position", brin=True)


def history_indexes(outbox: Outbox) -> Iterator[WantedIndex]:
    """Yield the indexes by which the relay's archived rows are found: by position, and by id."""
    history = auxiliary_tables.name(outbox.table, "history")
    for index in outbox_indexes(outbox):
        yield WantedIndex(history, index.suffix, index.column, index.brin)
    yield WantedIndex(history, "id", outbox.column("id"), brin=False)
