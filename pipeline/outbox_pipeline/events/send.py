"""Write one event into the outbox, in a separate transaction."""

from __future__ import annotations

import psycopg

from outbox_connectors.definition import Definition
from outbox_connectors.errors import Failed, OutboxError, Refused, UsageError
from outbox_connectors.record import WRITTEN, OutboxEvent
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline import outbox
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.outbox_table import OutboxTable, parameters
from outbox_pipeline.servers import postgres
from outbox_pipeline.servers.postgres import live_table, outbox_shape
from outbox_pipeline.servers.postgres.outbox_shape import IdKind, OutboxShape


def write(pipeline: Pipeline, event: OutboxEvent, table: OutboxTable | None = None) -> None:
    """Commit `event`. Raises Failed or AccessDenied if PostgreSQL rejects it."""
    try:
        with pipeline.conn.transaction():
            outbox.add_many(pipeline.conn, [event], table=table or pipeline.definition.outbox.table)
    except psycopg.Error as error:
        raise _refused(error, pipeline.definition, event) from error


def write_to_custom_table(
    pipeline: Pipeline, event: OutboxEvent, *, own_id: bool, dry_run: bool
) -> tuple[str, dict[str, object]]:
    """Commit `event` to an outbox with custom columns, and return the table's name and the row."""
    shape = outbox_shape.read(pipeline.conn, pipeline.definition.outbox)
    table = _read_mapping(pipeline, shape, own_id=own_id)
    values = parameters(event, table)
    if not dry_run:
        write(pipeline, event, table)
    row = ((name, values[field]) for field, name in table.columns.items())
    return str(shape.table), {
        name: value.decode("utf-8", "replace") if isinstance(value, bytes) else value for name, value in row
    }


def _read_mapping(pipeline: Pipeline, shape: OutboxShape, *, own_id: bool) -> OutboxTable:
    fields = {one.name: shape.columns[one.name] for one in WRITTEN if one.name in shape.columns}
    if shape.id_kind is IdKind.NUMBER:
        if own_id:
            raise UsageError(
                f"column {fields['id']} holds numbers", where=f"table {shape.table}", remedy="leave out --id"
            )
        del fields["id"]
    live = live_table.read(pipeline.conn, pipeline.definition.outbox.table)
    for column in live.columns if live is not None else ():
        given = column["name"] in fields.values() or column["default"] is not None or column["identity"]
        if column["not_null"] and not given:
            raise Refused(
                f"column {column['name']} has no default, and {outboxctl('send')} has no value for it",
                where=f"table {shape.table}",
                remedy="add a default to the column, or use outbox.add with OutboxTable.constants",
            )
    return OutboxTable(pipeline.definition.outbox.table, fields)


def _refused(error: psycopg.Error, definition: Definition, event: OutboxEvent) -> OutboxError:
    place = f"table {definition.outbox.table} of database {definition.postgres.database}"
    if isinstance(error, psycopg.errors.UniqueViolation):
        return Failed(f"an event with id {event.id} exists already", where=place, remedy="leave out --id")

    set_up = f"run {outboxctl('apply')}, or {outboxctl('relay --init')} if you use the relay"
    return postgres.failure(
        error,
        place,
        if_denied="connect as a role listed in outbox.writers, or add this role to the list",
        remedy=set_up if isinstance(error, psycopg.errors.UndefinedTable) else "",
    )
