"""The relay's comparison does not read the history again, whatever is waiting in the outbox."""

from __future__ import annotations

from dataclasses import replace
from typing import Final, LiteralString

import pytest

from fixtures.relay import Relayed
from outbox_connectors.definition import Definition, OutboxColumns, TableName
from outbox_pipeline.maintenance.relay_maintenance import settle_seconds
from outbox_pipeline.reconciliation import Reconciler, ReconciliationStatus, rounds
from outbox_pipeline.relay import relay_objects
from support.erasing import on_purpose
from support.read_counts import await_earlier_reads, count_reads
from support.waiting import PATIENCE_SECONDS

# Each call fills 1,000 blocks, and marks the rows as found without the cost of publishing them.
FILL: Final = """
    INSERT INTO outbox_history
    SELECT (jsonb_populate_record(template, jsonb_build_object(
        'id', ids.id, 'position', ids.position, 'payload', repeat('x', 1500)))).*
    FROM (SELECT h FROM outbox_history AS h LIMIT 1) AS one (template),
        (SELECT gen_random_uuid() AS id, nextval('outbox_position_seq') AS position
         FROM generate_series(1, 5000)) AS ids;
    UPDATE outbox_checkpoint SET version = gen_random_uuid(),
        state = jsonb_set(state, '{position}', to_jsonb(currval('outbox_position_seq')))
"""
MOST_BLOCKS: Final = 1500  # a step reads the newest range or two of the BRIN index several times


def step(definition: Definition) -> ReconciliationStatus:
    with Reconciler(definition) as reconciler:
        return reconciler.step(PATIENCE_SECONDS)


def blocks_of_step(relayed: Relayed, definition: Definition) -> int:
    with relayed.connect() as conn:
        conn.execute("VACUUM ANALYZE")
    await_earlier_reads(relayed.site.database.conninfo)
    with count_reads(relayed.site.database.conninfo, tables="%history%") as reads:
        assert not step(definition).unavailable
    print(reads)
    return reads.blocks


def test_unpublished_rows_do_not_make_delivery_verification_rescan_published_rows(relayed: Relayed) -> None:
    relayed.write(1)
    relayed.carry()
    with relayed.connect() as conn:
        conn.execute("ALTER TABLE outbox_history_default SET (autovacuum_enabled = off)")
        for _ in range(4):
            relayed.write(1)
            relayed.write(1, aggregate_type="without-topic")
            step(relayed.definition)
            conn.execute(FILL)
    relayed.write(1)

    assert blocks_of_step(relayed, relayed.definition) < MOST_BLOCKS
    status = step(relayed.definition)
    assert status.in_flight == 9
    assert settle_seconds(replace(status, compared_until=status.at - 60)) == 0
    assert settle_seconds(replace(status, compared_until=status.at - 1)) > 0

    relayed.carry()
    status = step(relayed.definition)
    assert (status.delivered, status.in_flight, status.missing) == (10, 0, 0)


def test_delivery_verification_finds_a_lost_event_behind_rows_still_waiting_for_the_relay(
    relayed: Relayed, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rounds, "WINDOW", 4096)
    relayed.write(1)
    with relayed.connect() as conn:
        conn.execute("SELECT setval('outbox_position_seq', 5000)")
        relayed.write(1)
        take = on_purpose("DELETE FROM outbox WHERE position > 1")
        conn.execute(f"WITH gone AS ({take} RETURNING *) INSERT INTO outbox_history TABLE gone")

    status = step(relayed.definition)
    assert (status.in_flight, status.missing_ids) == (1, (list(relayed.written)[-1],))


@pytest.mark.parametrize("id_column", ["n", "uuid"])
def test_relay_verification_avoids_a_full_scan_when_the_sequence_column_is_an_integer(
    relayed: Relayed, id_column: LiteralString
) -> None:
    columns = OutboxColumns(
        id=id_column,
        position="n",
        aggregate_type="kind",
        aggregate_id="key",
        event_type="type",
        payload="body",
    )
    outbox = replace(relayed.definition.outbox, table=TableName("public", "events"), columns=columns)
    definition = replace(relayed.definition, captured=outbox)
    with relayed.site.admin() as conn:
        conn.execute(
            "CREATE TABLE public.events (n serial, uuid uuid, kind text, key text, type text, body jsonb,"
            f" PRIMARY KEY ({id_column}))"
        )
        relay_objects.init(conn, definition, relay_objects.SetUpOptions(4, True), on_progress=print)
    step(definition)

    with relayed.connect() as conn:
        conn.execute("""
            ALTER TABLE events_history_default SET (autovacuum_enabled = off);
            INSERT INTO events_history
            SELECT nextval('events_n_seq'), gen_random_uuid(), 'order', 'k', 'T', to_jsonb(repeat('x', 1500))
            FROM generate_series(1, 10000);
            UPDATE events_checkpoint SET state = jsonb_set(state, '{position}', '10000');
            INSERT INTO events VALUES (DEFAULT, gen_random_uuid(), 'order', 'k', 'T', '{}')
        """)
    assert blocks_of_step(relayed, definition) < MOST_BLOCKS
