"""Check whether a connector's Kafka records can be rebuilt from the outbox table alone.

A recovery skips the replication slot's unread changes and publishes them from the table instead. That can
lose events if the connector is adopted and, for example, also captures other tables.
"""

from __future__ import annotations

import psycopg

from outbox_connectors.connector.profile import render_for_oldest
from outbox_connectors.definition import Definition
from outbox_pipeline import sql as statements
from outbox_pipeline.handle import Pipeline
from outbox_pipeline.provision import captured_table, tables
from outbox_pipeline.relay import relay_objects
from outbox_pipeline.servers import Connection, record_sample, row_format
from outbox_pipeline.servers.relay_names import relay_names
from outbox_pipeline.servers.topic_reader import topic_pattern


def why_table_is_not_enough(pipeline: Pipeline) -> str:
    """Return the reason why the connector's records cannot be rebuilt from the outbox table, or ""."""
    definition = pipeline.definition
    if definition.ownership.our_connector:
        return ""
    captured = captured_table.captured_by(pipeline.conn, render_for_oldest(definition))
    if others := [table for table in captured if table != definition.outbox.table]:
        return f"the connector also captures table {others[0]}"
    return _why_records_have_no_rows(pipeline)


def _why_records_have_no_rows(pipeline: Pipeline) -> str:
    """Compare the newest records with the table; an application that deletes its rows at once fails this."""
    conn, client, definition = pipeline.conn, pipeline.client, pipeline.definition
    used = filter(topic_pattern(definition.kafka.topic).fullmatch, client.used_topics(pipeline.connector))
    sample = record_sample.newest(
        definition.kafka, {*used, *(spec.name for spec in definition.kafka.aggregates.values())}
    )
    if not sample:
        return "the connector's topics are empty, so its record format cannot be checked against a row"
    names = relay_names(definition)
    kept = [names.outbox, names.history] if relay_objects.read(conn, names).history else [names.outbox]
    rows = row_format.read(conn, definition)
    return record_sample.compare(conn, rows, sample, [names.qualified(table) for table in kept]).problem


def why_rows_are_missing(pipeline: Pipeline) -> str:
    """Return why an idle slot may hold an event that has no row, as with `outbox.add(keep=False)`, or "".

    Decodes the slot without advancing it. That needs the id in the first column, as in the standard table.
    Any other table is judged by the connector's newest records.
    """
    conn, definition = pipeline.conn, pipeline.definition
    live = tables.read(conn, definition.outbox.table)
    if live is not None and not _has_id_first(conn, definition):
        return _why_records_have_no_rows(pipeline)
    return why_slot_has_more(conn, definition)


def _has_id_first(conn: Connection, definition: Definition) -> bool:
    live = tables.read(conn, definition.outbox.table)
    return live is not None and definition.ownership.our_table and live.columns[0]["name"] == "id"


def why_slot_has_more(conn: Connection, definition: Definition) -> str:
    """Name an event in the idle slot of a standard table that has no row, or return ""."""
    if not _has_id_first(conn, definition):
        return ""
    table = tables.identifier(definition.outbox.table)
    query = statements.compose("peek_removed_event", table=table)
    slot, publication = definition.postgres.slot, definition.postgres.publication
    values = {"slot": slot, "publication": publication, "table": table.as_string(conn)}
    try:
        row = conn.execute(query, values).fetchone()
    except psycopg.errors.ObjectInUse:
        return "the slot is still in use, so its events cannot be compared with the table"
    except psycopg.errors.UndefinedObject:
        return ""  # changes from a time without the publication can never be decoded
    return f"event {row[0]} is in the slot, and its row was deleted" if row else ""
