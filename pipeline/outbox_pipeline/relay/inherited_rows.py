"""Keep a relay from publishing rows of the outbox that somebody has published before."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from outbox_connectors.definition import Definition
from outbox_pipeline.destination import destination_of
from outbox_pipeline.errors import Refused
from outbox_pipeline.reconciliation import OutboxRow, Outcome, compare
from outbox_pipeline.servers import Connection, gap_table, outbox_shape, publisher
from outbox_pipeline.servers.publisher import Publisher

TO_RELAY = "run outboxctl switch --to relay: it removes the already published rows from the outbox"
_FROM_POLLER = (
    "stop whatever has published them, then run outboxctl switch --to relay --published CONDITION, with a "
    'condition such as "published_at IS NOT NULL", or false for no row (docs/how-to/replace-a-poller.md)'
)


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

    For a destination that cannot be searched, rule 6 is different. It refuses if the last publisher is
    unknown and a connector was once set up for the outbox.

    Pass `restored=True` after a database restore, because a restore can bring back published rows.
    Raises Unreachable if Kafka cannot be read.
    """
    publisher.refuse_relay_while_connected(conn, definition)
    found = publisher.read_stored(conn, definition)
    if found is Publisher.RELAY and not restored:
        return
    empty = publisher.outbox_is_empty(conn, definition)
    if not empty:
        _prove_unpublished(conn, definition, found, restored)
    publisher.write(
        conn,
        definition,
        Publisher.RELAY,
        "outbox is empty" if empty else "none of the rows is in Kafka",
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
            remedy=publisher.with_kafka(definition, TO_RELAY),
        )
    if found is None and not definition.ownership.our_table:
        had_connector = not definition.ownership.our_connector or gap_table.exists(conn, definition)
        raise Refused(
            "has rows from before the relay, and it is not known which of them are published",
            where=table,
            remedy=TO_RELAY if had_connector else _FROM_POLLER,
        )
    count = destination_of(definition).count_published(conn)
    if count is None:
        if found is None and gap_table.exists(conn, definition):  # created only together with a connector
            problem = "a connector was set up for this outbox: its rows may be in Kafka already"
            raise Refused(problem, where=table, remedy=publisher.with_kafka(definition, TO_RELAY))
        return
    # Another relay may have been admitted and have published rows since this one started.
    began = not restored and publisher.read_stored(conn, definition) is Publisher.RELAY
    if count and not began:
        why = "; a restore or failover rewound the database" if restored else ""
        problem = f"{count:,} rows are in the topics already{why}. The relay would publish them again"
        raise Refused(problem, where=table, remedy=TO_RELAY)


def published(conn: Connection, definition: Definition) -> int:
    """Count the outbox rows that have reached Kafka, or that a compacted topic has superseded."""
    with compare(definition, final=True, lock_holder=conn.info.backend_pid) as found:
        rows = in_outbox(conn, definition, found.rows(Outcome.DELIVERED, Outcome.SUPERSEDED))
        return sum(1 for _ in rows)


def in_outbox(
    conn: Connection, definition: Definition, batches: Iterable[list[OutboxRow]]
) -> Iterator[OutboxRow]:
    """Yield those of the rows that are in the outbox, and not in the relay's history."""
    query = outbox_shape.read(conn, definition.outbox).statement("ids_find")
    for rows in batches:
        there = {one for (one,) in conn.execute(query, {"ids": [row.id for row in rows]})}
        yield from (row for row in rows if row.id in there)
