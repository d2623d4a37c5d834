"""An id or a position that is used again does not inherit the proof of its earlier row.

The short form has each value of a parameter at least once, and `make soak` has every combination.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import LiteralString

import pytest
from confluent_kafka import OFFSET_END

from fixtures.relay import NewRelayed, Relayed
from outbox_connectors.definition import Definition
from outbox_connectors.errors import Refused
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.maintenance import prune
from outbox_pipeline.reconciliation import Outcome, Reconciler, compaction, compare
from outbox_pipeline.recovery import missing_rows
from outbox_pipeline.relay import dead_letters
from support.erasing import on_purpose
from support.hand_published import HandPublished, adopted, missing, write
from support.run_length import LONG
from support.waiting import until

pytestmark = pytest.mark.slow

IDENTITY: LiteralString = "bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY"
SERIAL: LiteralString = "bigserial PRIMARY KEY"
TRUNCATE: LiteralString = 'TRUNCATE "Events" RESTART IDENTITY'
SETVAL: LiteralString = """DELETE FROM "Events"; SELECT setval('"Events_Id_seq"', 1, false)"""
INSERTED: LiteralString = "SELECT n_tup_ins FROM pg_stat_user_tables WHERE relname = 'Events'"


def pruned(by_hand: HandPublished, definition: Definition) -> int:
    """Prune as if every row were old."""
    by_hand.confirm()
    with by_hand.relayed.site.admin() as conn:
        try:
            return prune.prune(Pipeline(conn, definition), prune.read_clock(conn) + timedelta(days=40)).rows
        except Refused as error:
            if "rows are older than outbox.retention" not in error.problem:
                raise
            return 0


RESTARTS = [
    pytest.param(SERIAL, SETVAL, id="setval-serial"),
    pytest.param(IDENTITY, TRUNCATE, id="truncate-identity"),
    pytest.param(SERIAL, TRUNCATE, id="truncate-serial"),
    pytest.param(IDENTITY, SETVAL, id="setval-identity"),
]


@pytest.mark.parametrize(("id_type", "restart"), RESTARTS if LONG else RESTARTS[:2])
def test_kafka_records_from_before_an_id_sequence_restart_do_not_verify_new_outbox_rows(
    relayed: Relayed, id_type: LiteralString, restart: LiteralString
) -> None:
    by_hand = HandPublished(relayed)
    definition = adopted(by_hand, id_type)
    by_hand.produce(write(by_hand, 2))
    with Reconciler(definition) as reconciler:
        by_hand.decided(reconciler)
        by_hand.produce(write(by_hand, 2))  # which no step reads before the restart
        by_hand.run(restart)
        by_hand.produce(write(by_hand, 6)[4:])
        by_hand.decided(reconciler)
        unresolved = reconciler.rows(Outcome.MISSING, Outcome.UNKNOWN)
        assert [row.id for some in unresolved for row in some] == [1, 2, 3, 4]
    assert pruned(by_hand, definition) == 2
    assert by_hand.run('SELECT "Id" FROM "Events" ORDER BY 1') == [(1,), (2,), (3,), (4,)]


@pytest.mark.parametrize(
    ("column", "ahead", "unknown"),
    [("timestamptz", "10 s", []), ("timestamptz", "1 h", ["1", "2"]), ("timestamp", "9 h", [])],
    ids=["a clock that is ahead", "an earlier life", "a local time"],
)
def test_a_kafka_record_much_older_than_its_outbox_row_does_not_prove_delivery(
    relayed: Relayed, column: LiteralString, ahead: str, unknown: list[str]
) -> None:
    by_hand = HandPublished(relayed)
    definition = adopted(by_hand, SERIAL)
    by_hand.run(f'ALTER TABLE "Events" ALTER at TYPE {column}')
    by_hand.produce(write(by_hand, 3))
    by_hand.run('UPDATE "Events" SET at = at + %s::interval WHERE "Id" < 3', ahead)
    assert missing(definition, Outcome.UNKNOWN) == unknown
    assert pruned(by_hand, definition) == 3 - len(unknown)


def test_rows_without_timestamps_are_verified_only_by_records_sent_after_an_id_restart(
    relayed: Relayed,
) -> None:
    by_hand = HandPublished(relayed)
    definition = adopted(by_hand, IDENTITY)
    assert definition.outbox.columns is not None
    columns = replace(definition.outbox.columns, occurred_at="")
    definition = replace(definition, captured=replace(definition.outbox, columns=columns))
    by_hand.produce(write(by_hand, 1))
    with Reconciler(definition) as reconciler:
        by_hand.decided(reconciler)
        by_hand.produce(write(by_hand, 1))
        by_hand.run(TRUNCATE)
        rows = write(by_hand, 2)
        # Only the statistics show this restart, and each late row would look like another one.
        until(lambda: by_hand.run(INSERTED) == [(4,)], "the statistics of all rows")
        status = by_hand.decided(reconciler)
        assert (status.delivered, status.unknown) == (0, 2)
        by_hand.produce(rows)
        assert by_hand.decided(reconciler).delivered == 2


def insert_late(by_hand: HandPublished, position: int) -> str:
    [(late,)] = by_hand.run(
        "INSERT INTO outbox OVERRIDING SYSTEM VALUE"
        " VALUES (gen_random_uuid(), 'order', 'k1', 'Late', 1, '{}', now(), %s) RETURNING id::text",
        position,
    )
    return str(late)


DELETES = [
    pytest.param([2], False, id="replaced-records kept"),
    pytest.param([2, 3], True, id="and another-records expired"),
    pytest.param([3, 4], False, id="a twin-records kept"),
    pytest.param([2], True, id="replaced-records expired"),
    pytest.param([2, 3], False, id="and another-records kept"),
    pytest.param([3, 4], True, id="a twin-records expired"),
]


@pytest.mark.parametrize(("deleted", "trimmed"), DELETES if LONG else DELETES[:3])
def test_prune_keeps_an_undelivered_row_inserted_among_verified_rows_that_were_deleted(
    new_relayed: NewRelayed, deleted: list[int], trimmed: bool
) -> None:
    kafka = {"defaults": {"partitions": 1}, "aggregates": {"order": {}}}
    by_hand = HandPublished(new_relayed(outbox={"partition": "daily"}, kafka=kafka))
    by_hand.run(  # in the default partition, rows are deleted one by one
        "INSERT INTO outbox SELECT gen_random_uuid(), 'order', 'k1', 'Old', 1, '{}', '2001-01-01'"
        " FROM generate_series(1, 5)"
    )
    by_hand.publish()
    by_hand.decided()
    by_hand.run(on_purpose("DELETE FROM outbox WHERE position = ANY (%s)"), deleted)
    late = insert_late(by_hand, 2)
    by_hand.run(on_purpose("UPDATE outbox SET occurred_at = '2001-01-01' WHERE id = %s"), late)
    if trimmed:
        by_hand.trim("order", OFFSET_END)
    with compare(by_hand.definition, final=True) as found:
        assert late not in [str(row.id) for some in found.session().read_batches(found.found) for row in some]
    for _ in range(2):
        pruned(by_hand, by_hand.definition)
    left = [one for (one,) in by_hand.run("SELECT id::text FROM outbox")]
    assert late in left
    assert left == [late] or trimmed


RECORDS = [
    pytest.param((0,), True, id="step by step-first"),
    pytest.param((1,), True, id="step by step-second"),
    pytest.param((0, 1), False, id="at once-both"),
    pytest.param((0,), False, id="at once-first"),
    pytest.param((1,), False, id="at once-second"),
    pytest.param((0, 1), True, id="step by step-both"),
]


@pytest.mark.parametrize(("sent", "watched"), RECORDS if LONG else RECORDS[:3])
def test_outbox_rows_that_share_an_id_each_need_a_kafka_record_to_count_as_delivered(
    new_relayed: NewRelayed, sent: tuple[int, ...], watched: bool
) -> None:
    by_hand = HandPublished(new_relayed(outbox={"partition": "daily"}))
    twice = "0198c0de-0000-7000-8000-000000000001"
    for number in range(2):
        by_hand.run("INSERT INTO outbox VALUES (%s, 'order', 'k1', 'Twice', 1, '{}', now())", twice)
        by_hand.produce([("order", "k1", twice)] if number in sent else [])
        if watched:
            by_hand.decided()
    lost = [number + 1 for number in range(2) if number not in sent]
    assert by_hand.decided().missing == len(lost)
    with Reconciler(by_hand.definition) as reconciler, compare(by_hand.definition, final=True) as found:
        for one in (reconciler, found):
            assert [row.position for some in one.rows(Outcome.MISSING) for row in some] == lost
        assert found.duplicated == 0
    if sent == (0,):  # the record of a row that is gone
        by_hand.run(on_purpose("DELETE FROM outbox WHERE position = 1"))
        assert missing(by_hand.definition) == [twice]


def test_prune_keeps_an_undelivered_row_that_shares_its_id_with_a_delivered_one(relayed: Relayed) -> None:
    by_hand = HandPublished(relayed)
    definition = adopted(by_hand, "text DEFAULT 'twice'")
    by_hand.produce(write(by_hand, 1))
    by_hand.run("""INSERT INTO "Events" VALUES (DEFAULT, 'order', 8)""")
    pruned(by_hand, definition)
    assert (8,) in by_hand.run('SELECT "100% key" FROM "Events"')


@pytest.mark.parametrize("id_type", [SERIAL, IDENTITY], ids=["serial", "identity"])
def test_updated_outbox_rows_are_verified_against_kafka_again_and_pruned(
    relayed: Relayed, id_type: LiteralString
) -> None:
    by_hand = HandPublished(relayed)
    definition = adopted(by_hand, id_type)
    by_hand.produce(write(by_hand, 4))
    with Reconciler(definition) as reconciler:
        by_hand.decided(reconciler)
        by_hand.run('UPDATE "Events" SET kind = kind WHERE "Id" > 2')
        assert pruned(by_hand, definition) == 4
        status = by_hand.decided(reconciler)
    assert (status.delivered, status.groups) == (4, ())


def test_prune_keeps_an_old_row_when_only_a_newer_row_with_its_id_was_delivered(relayed: Relayed) -> None:
    by_hand = HandPublished(relayed)
    definition = adopted(by_hand, "text DEFAULT 'twice'")
    by_hand.run("""INSERT INTO "Events" VALUES (DEFAULT, 'order', 7, '2001-01-01')""")
    by_hand.produce(write(by_hand, 1))
    by_hand.confirm()
    with relayed.site.admin() as conn, pytest.raises(Refused, match="none of them is known"):
        prune.prune(Pipeline(conn, definition), prune.read_clock(conn))


def test_prune_keeps_an_undelivered_row_that_reuses_the_position_of_a_dead_letter(relayed: Relayed) -> None:
    by_hand = HandPublished(relayed)
    [dead] = by_hand.write(1)
    with relayed.connect() as conn:
        dead_letters.add(conn, by_hand.definition, dead, "too large")
    late = insert_late(by_hand, 1)
    assert (missing(by_hand.definition), pruned(by_hand, by_hand.definition)) == ([late], 0)


@pytest.mark.parametrize("others", [0, 1], ids=["rows beyond the sequence", "shared positions"])
def test_recover_keeps_the_newest_row_of_a_compacted_key_after_a_sequence_restart(
    relayed: Relayed, others: int
) -> None:
    by_hand = HandPublished(relayed)
    by_hand.create_topic("state", {"cleanup.policy": "compact"})
    by_hand.write(2, keys=1)
    by_hand.write(1, keys=1, aggregate_type="state")
    by_hand.publish()
    [earlier] = by_hand.write(1, keys=1, aggregate_type="state")
    by_hand.run(on_purpose("DELETE FROM outbox WHERE position <= 2 - %s"), others)
    by_hand.run("ALTER TABLE outbox ALTER position RESTART")
    by_hand.write(others)
    [newest] = by_hand.write(1, keys=1, aggregate_type="state")
    with relayed.site.admin() as conn:
        found = missing_rows.find(Pipeline(conn, by_hand.definition))
        rows = [row for row in found if row.topic == by_hand.topic("state")]
        assert [str(row.id) for row in rows] == [newest, earlier]
        assert compaction.find_possibly_superseded(conn, by_hand.definition, rows) == rows[1:]


def test_a_row_may_count_as_compacted_away_if_a_record_of_its_key_has_the_same_timestamp(
    relayed: Relayed,
) -> None:
    by_hand = HandPublished(relayed)
    by_hand.create_topic("state", {"cleanup.policy": "compact"})
    definition = adopted(by_hand, "uuid DEFAULT gen_random_uuid()")
    one_transaction = """
        INSERT INTO "Events" (kind, "100% key") VALUES ('state', 7), ('state', 7), ('state', 8), ('state', 8)
        RETURNING kind, "100% key"::text, "Id"::text
    """
    older, newer, *lost = by_hand.run(one_transaction)
    by_hand.produce([newer])  # all that compaction leaves of the key 7
    by_hand.confirm()

    with relayed.site.admin() as conn:
        rows = missing_rows.find(Pipeline(conn, definition))
        assert {str(row.id) for row in rows} == {event_id for _, _, event_id in (older, *lost)}
        for find in (compaction.find_possibly_superseded, compaction.find_followed_by_others):
            assert [str(row.id) for row in find(conn, definition, rows)] == [older[2]]
