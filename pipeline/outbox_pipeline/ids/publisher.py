"""Track which publisher is in charge of an outbox: the Debezium connector or the relay.

The two must never publish the same outbox. The connector is in charge as long as its replication
slot exists.

The connector does not delete the rows that it publishes. If its slot is dropped, a relay could
mistake those rows for new ones and publish them again. To prevent this, the most recent publisher
is stored in the table `<outbox>_road`. `admit_relay` checks that table before a relay starts.
"""

from __future__ import annotations

from contextlib import suppress
from enum import StrEnum
from typing import LiteralString

import psycopg
from psycopg import sql
from psycopg.rows import TupleRow

from outbox_connectors.definition import Definition
from outbox_pipeline import sql as statements
from outbox_pipeline.errors import Refused
from outbox_pipeline.ids import gap_table, own_topics
from outbox_pipeline.ids.comparison import SpooledTopics, compare, spooled_rows
from outbox_pipeline.ids.relay_names import relay_names
from outbox_pipeline.servers import outbox_shape, slots, trust

Connection = psycopg.Connection[TupleRow]
# The reason during and after a switch. It is stored and compared later, so it must not be reworded.
SWITCH_TO_RELAY = "switch to relay"
TO_RELAY = "run outboxctl switch --to relay: it removes the already published rows from the outbox"
_FROM_POLLER = (
    "stop whatever has published them, then run outboxctl switch --to relay --published CONDITION, with a "
    'condition such as "published_at IS NOT NULL", or false for no row (docs/how-to/replace-a-poller.md)'
)


class Publisher(StrEnum):
    """The publisher of an outbox: the connector (cdc) or the relay."""

    CDC = "cdc"
    RELAY = "relay"


def slot_seen(slot: str) -> str:
    """Return a note saying that the connector's replication slot was found.

    The database records whether the connector or the relay publishes an outbox, and why. A command that
    finds the slot records the connector as the publisher, with this note as the reason.
    `outboxctl watch` looks for the exact text, so do not reword it.
    """
    return f"slot {slot} was seen"


def read_stored(conn: Connection, definition: Definition) -> Publisher | None:
    """Return who published the outbox last: the Debezium connector or the relay.

    Returns None if no publisher is stored in the database. Runs at most two queries and takes no lock.
    """
    row = _run(conn, definition, "publisher_read") if _table_exists(conn, definition) else None
    return Publisher(str(row[0])) if row else None


def read_reason(conn: Connection, definition: Definition) -> str:
    """Return the reason that was stored with the last publisher, or "" if none is stored."""
    row = _run(conn, definition, "publisher_read") if _table_exists(conn, definition) else None
    return str(row[1]) if row else ""


def read_current(conn: Connection, definition: Definition) -> Publisher | None:
    """Return which publisher is in charge of the outbox: the Debezium connector or the relay.

    If the connector's replication slot exists, the result is `Publisher.CDC`, even if the slot is
    invalidated. Without a slot, the result is the last publisher that was stored in the database, or
    None if none was stored.
    """
    if slots.find_any(conn, definition):
        return Publisher.CDC
    return read_stored(conn, definition)


def _table_exists(conn: Connection, definition: Definition) -> bool:
    name = {"name": _table(definition).as_string(conn)}
    return conn.execute(statements.get("publisher_find_table"), name).fetchone() == (True,)


def create_table(conn: Connection, definition: Definition) -> None:
    """Create the table that records whether the connector or the relay publishes the outbox.

    The new table is empty. If the table already exists, the function does nothing and needs no
    privilege on the schema.
    """
    if _table_exists(conn, definition):
        return
    # If two sessions create the table at once, the second can fail despite IF NOT EXISTS.
    with suppress(psycopg.errors.UniqueViolation, psycopg.errors.DuplicateTable), conn.transaction():
        _run(conn, definition, "publisher_create_table")


def write(conn: Connection, definition: Definition, new: Publisher, why: str) -> None:
    """Record `new` as the outbox's publisher, with `why` as the reason.

    An attempt to record the relay is ignored while the connector's slot exists.
    """
    create_table(conn, definition)
    # Another role may have created it since this session began.
    trust.refuse_first(trust.find_untrusted_of_outbox(conn, definition.outbox.table, definition.outbox.owner))
    _run(conn, definition, "publisher_write", publisher=new, why=why, slot=definition.whole.postgres.slot)


def store_connector(conn: Connection, definition: Definition, why: str) -> None:
    """Record in the database that the connector now publishes the outbox instead of the relay.

    Does nothing unless the database currently names the relay as the publisher.
    """
    if read_stored(conn, definition) is Publisher.RELAY:
        write(conn, definition, Publisher.CDC, why)


def admit_relay(conn: Connection, definition: Definition, *, restored: bool = False) -> None:
    """Record in the database that the relay now publishes the outbox, if that is safe.

    Raises Refused if the relay might publish rows that were already delivered. The first matching rule
    decides:

    1. The Debezium connector's slot exists: refuse.
    2. The relay was the last publisher, and `restored` is False: accept.
    3. The outbox is empty: accept.
    4. The connector was the last publisher: refuse.
    5. `apply` did not create the table, and no publisher is stored: refuse. Whoever published its rows may
       not have put their ids into the records.
    6. A row of the outbox is already in a Kafka topic: refuse.
    7. Otherwise: accept.

    RabbitMQ has no topics to search, so rule 6 is different there. It refuses if the last publisher is
    unknown and a connector was once set up for the outbox.

    Pass `restored=True` after a database restore, because a restore can bring back published rows.
    Raises Unreachable if Kafka cannot be read.
    """
    refuse_relay_while_connected(conn, definition)
    found = read_stored(conn, definition)
    if found is Publisher.RELAY and not restored:
        return
    empty = _run(conn, definition, "publisher_outbox_is_empty")
    if not (empty and empty[0]):
        _prove_unpublished(conn, definition, found, restored)
    write(
        conn,
        definition,
        Publisher.RELAY,
        "outbox is empty" if empty and empty[0] else "none of the rows is in Kafka",
    )


def _prove_unpublished(
    conn: Connection, definition: Definition, found: Publisher | None, restored: bool
) -> None:
    table = f"table {definition.outbox.table}"
    if found is Publisher.CDC:
        raise Refused(
            f"the connector published this outbox last, and slot {definition.postgres.slot} no longer "
            "exists: it is not known which of the rows are in the topics",
            where=table,
            remedy=_with_kafka(definition, TO_RELAY),
        )
    if found is None and definition.outbox.columns is not None:
        had_connector = definition.connect.adopted or gap_table.exists(conn, definition)
        raise Refused(
            "has rows from before the relay, and it is not known which of them are published",
            where=table,
            remedy=TO_RELAY if had_connector else _FROM_POLLER,
        )
    if definition.rabbitmq is not None:
        if found is None and gap_table.exists(conn, definition):  # created only together with a connector
            problem = "a connector was set up for this outbox: its rows may be in Kafka already"
            raise Refused(problem, where=table, remedy=_with_kafka(definition, TO_RELAY))
        return  # there is no topic that could hold a row
    count = published(conn, definition)
    # Another relay may have been admitted and have published rows since this one started.
    began = not restored and read_stored(conn, definition) is Publisher.RELAY
    if count and not began:
        why = "; a restore or failover rewound the database" if restored else ""
        problem = f"{count:,} rows are in the topics already{why}. The relay would publish them again"
        raise Refused(problem, where=table, remedy=TO_RELAY)


def _with_kafka(definition: Definition, remedy: str) -> str:
    if definition.rabbitmq is None:
        return remedy
    # A switch needs the history table, which `apply` does not create for RabbitMQ.
    return f"with the connector's definition file, run outboxctl relay --init --archive, then {remedy}"


def refuse_relay_while_connected(conn: Connection, definition: Definition) -> None:
    """Raise Refused if the connector's slot exists, even if the slot has been invalidated.

    A relay must not run in that case, because the connector has published or will publish the same rows.
    """
    found = slots.find_any(conn, definition)
    if found is None:
        return
    name, slot = found
    store_connector(conn, definition, slot_seen(name))
    state = (
        "is running" if slot.active else "has a slot, so a relay would publish the same rows as the connector"
    )
    raise Refused(
        f"the connector of pipeline {definition.pipeline} {state}",
        where=f"slot {name}",
        remedy=_with_kafka(definition, "run outboxctl switch --to relay"),
    )


def check_still_relay(conn: Connection, definition: Definition) -> None:
    """Raise Refused if the connector has become the publisher since the relay started.

    A relay worker calls this to find out whether it must stop.
    """
    refuse_relay_while_connected(conn, definition)
    if read_stored(conn, definition) is Publisher.CDC:
        raise Refused(
            f"pipeline {definition.pipeline} is being switched to the connector",
            where=f"table {definition.outbox.table}",
            remedy="finish it: run outboxctl switch again, with --to cdc or --to relay",
        )


def refuse_connector_while_relayed(conn: Connection, definition: Definition) -> None:
    """Raise Refused if a relay publishes the outbox. Call this before starting a connector.

    If the connector's replication slot exists, the connector is the publisher and nothing is raised.
    If the database still names the relay as the publisher in that case, the entry is corrected.
    """
    if found := slots.find_any(conn, definition):
        store_connector(conn, definition, slot_seen(found[0]))
    if read_stored(conn, definition) is not Publisher.RELAY:
        return
    empty = _run(conn, definition, "publisher_outbox_is_empty")
    raise Refused(
        "a relay publishes this outbox" + ("" if empty and empty[0] else ", and has rows left to publish"),
        where=f"table {definition.outbox.table}",
        remedy="run outboxctl switch --to cdc",
    )


def published(conn: Connection, definition: Definition) -> int:
    """Count the outbox rows that have reached Kafka, by comparing ids. Uses constant memory."""
    outbox = definition.outbox.table
    table = sql.Identifier(outbox.schema, outbox.name)
    shape = outbox_shape.read(conn, definition.outbox)
    with (
        spooled_rows(conn, shape, [table]) as rows,
        SpooledTopics(definition, shape, own=own_topics.for_proof(conn, definition, shape)) as records,
    ):
        records.read_on()
        return sum(len(part.published) for part in compare(rows, records.ids))


def _table(definition: Definition) -> sql.Identifier:
    names = relay_names(definition)
    return names.qualified(names.publisher)


def _run(
    conn: Connection, definition: Definition, name: LiteralString, **values: object
) -> tuple[object, ...] | None:
    outbox = definition.outbox.table
    identifiers = {"publisher": _table(definition), "table": sql.Identifier(outbox.schema, outbox.name)}
    cursor = conn.execute(sql.SQL(statements.get(name)).format(**identifiers), values or None)
    return cursor.fetchone() if cursor.description else None
