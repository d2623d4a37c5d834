"""List the events that an idle slot holds, without consuming them.

The format is that of PostgreSQL's docs, "Logical Replication Message Formats", protocol version 1.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator

import psycopg

from outbox_connectors.definition import Definition
from outbox_pipeline import sql as statements
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.postgres import catalog, outbox_shape
from outbox_pipeline.servers.postgres.outbox_shape import EventId
from outbox_pipeline.servers.postgres.positions import PLUGIN
from outbox_pipeline.servers.postgres.slots import SlotInUse


def read_held_ids(conn: Connection, definition: Definition) -> set[EventId]:
    """Return the ids of the committed rows that the pipeline's slots have yet to send.

    A slot with a plug-in other than pgoutput is treated as empty. Requires the REPLICATION attribute. Raises
    SlotInUse if another client is reading a slot, and psycopg.Error for any other failure.
    """
    shape, table = outbox_shape.read(conn, definition.outbox), definition.outbox.table
    conn.execute(statements.get("cutover_flush_log"))  # a commit can be visible before a slot can read it

    ids: set[EventId] = set()
    for shard in definition.shards:
        slot = catalog.read_slot(conn, shard.postgres.slot)
        if slot is None or slot.plugin != PLUGIN:
            continue

        values = {
            "slot": slot.name,
            "publication": shard.postgres.publication,
            "schema": table.schema,
            "table": table.name,
        }
        try:
            with conn.transaction(), conn.cursor("slot_events") as cursor:
                cursor.itersize = 1000
                cursor.execute(statements.get("cutover_peek_messages"), values)
                messages = (bytes(message) for (message,) in cursor)
                ids.update(map(shape.parse_id, inserted_values(messages, shape.columns["id"])))
        except psycopg.errors.ObjectInUse as error:
            raise SlotInUse(slot.name) from error
    return ids


def inserted_values(messages: Iterable[bytes], column: str) -> Iterator[str]:
    """Yield a column's text from each Insert message. The table's Relation message must come first. Pure."""
    column_indexes: dict[bytes, int] = {}
    for message in messages:
        kind, relation = message[:1], message[1:5]
        if kind == b"R":
            column_indexes[relation] = _column_names(message).index(column.encode())
        elif kind == b"I" and (value := _value(message, column_indexes[relation])) is not None:
            yield value.decode()


def _column_names(message: bytes) -> list[bytes]:
    """Return the names of the columns in a Relation message, in order."""
    _schema, _table, rest = message[5:].split(b"\0", 2)
    (count,) = struct.unpack_from("!H", rest, 1)  # after the replica identity
    names, start = [], 3
    for _ in range(count):
        end = rest.index(b"\0", start + 1)  # after the flags
        names.append(rest[start + 1 : end])
        start = end + 9  # after the type and its modifier
    return names


def _value(message: bytes, place: int) -> bytes | None:
    """Return the text of the column at index `place` in an Insert message, or None if it is NULL."""
    value, start = None, 8  # after the table, "N" and the number of columns
    for _ in range(place + 1):
        value, start = None, start + 1
        if message[start - 1 : start] == b"t":  # the other kinds, such as NULL, have no data
            (length,) = struct.unpack_from("!I", message, start)
            value = message[start + 4 : start + 4 + length]
            start += 4 + length
    return value
