"""The reconciliation of partitioned tables, and of tables that applications have made."""

from __future__ import annotations

from dataclasses import replace
from typing import LiteralString

import pytest
from confluent_kafka import OFFSET_END

from fixtures.relay import NewRelayed, Relayed
from outbox_connectors.errors import Refused
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.maintenance import prune
from outbox_pipeline.reconciliation import Outcome, Reconciler
from support.erasing import on_purpose
from support.hand_published import HandPublished, adopted, missing, write
from support.waiting import PATIENCE_SECONDS

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "id_type",
    ["uuid PRIMARY KEY DEFAULT gen_random_uuid()", """text DEFAULT 'é,"{' || gen_random_uuid()"""],
    ids=["uuid", "text without an index"],
)
def test_an_outbox_without_a_sequence_column_can_be_verified_fully_but_not_incrementally(
    relayed: Relayed, id_type: LiteralString
) -> None:
    by_hand = HandPublished(relayed)
    definition = adopted(by_hand, id_type)
    rows = write(by_hand, 9)
    by_hand.run(
        """UPDATE "Events" SET kind = kind WHERE "Id"::text = %s""", rows[0][2]
    )  # moves it to the end
    by_hand.produce([*rows[2:], rows[2], ("order", "7", "\0 no id of a row")])
    assert missing(definition) == [rows[0][2], rows[1][2]]
    with Reconciler(definition) as reconciler:
        assert "no sequence-generated column" in reconciler.step().unavailable
    with Reconciler(replace(definition, observed=True)) as reconciler:  # there is no file to edit yet
        assert reconciler.step().remedy.startswith("write a definition file with outboxctl adopt, then set ")


def test_an_old_record_with_a_reused_serial_id_does_not_prove_delivery(relayed: Relayed) -> None:
    by_hand = HandPublished(relayed)
    definition = adopted(by_hand, "bigserial PRIMARY KEY")
    by_hand.produce(write(by_hand, 3))
    with Reconciler(definition) as reconciler:
        assert by_hand.decided(reconciler).delivered == 3
        by_hand.run('ALTER TABLE "Events" ALTER "Id" TYPE int; ALTER SEQUENCE "Events_Id_seq" AS int')
        assert by_hand.decided(reconciler).delivered == 3  # new files, and the same rows
        by_hand.produce([("order", "7", "4")])  # before the row is written
        by_hand.decided(reconciler)
        write(by_hand, 1)
        assert by_hand.decided(reconciler).missing_ids == ("4",)
        by_hand.run('TRUNCATE "Events" RESTART IDENTITY')
        write(by_hand, 5)
        assert by_hand.decided(reconciler).missing_ids == ("1", "2", "3", "4", "5")
    assert missing(definition) == ["1", "2", "3", "4", "5"]


def test_an_outbox_row_with_a_serial_id_is_missing_if_the_payload_in_kafka_differs(relayed: Relayed) -> None:
    by_hand = HandPublished(relayed)
    definition = adopted(by_hand, "bigserial PRIMARY KEY")
    by_hand.produce(write(by_hand, 3))
    by_hand.run("""ALTER TABLE "Events" ADD payload jsonb""")
    by_hand.run("""UPDATE "Events" SET payload = (ARRAY['{}', '[]'])["Id"]::jsonb""")
    assert missing(definition) == ["2"]


def test_rows_published_earlier_without_an_id_header_are_not_reported_as_missing(relayed: Relayed) -> None:
    by_hand = HandPublished(relayed)
    definition = adopted(by_hand, "bigserial PRIMARY KEY")
    by_hand.produce([(kind, key, "") for kind, key, _ in write(by_hand, 2)])
    by_hand.produce(write(by_hand, 1))
    write(by_hand, 1)
    assert (missing(definition, Outcome.UNKNOWN), missing(definition)) == (["1", "2"], ["4"])


def test_with_a_custom_connector_transform_no_row_is_reported_missing_until_one_is_found(
    relayed: Relayed,
) -> None:
    by_hand = HandPublished(relayed)
    connect = replace(
        by_hand.definition.connect, config={"transforms": "outbox,r", "transforms.r.type": "a.Router"}
    )
    lost = by_hand.write(2)
    with Reconciler(replace(by_hand.definition, connect=connect)) as reconciler:
        assert by_hand.decided(reconciler).unknown == 2
        by_hand.write(1)
        by_hand.publish(without=lost)
        assert by_hand.decided(reconciler).missing_ids == tuple(lost)


def test_reconciliation_finds_missing_rows_across_daily_partitions(new_relayed: NewRelayed) -> None:
    by_hand = HandPublished(new_relayed(outbox={"partition": "daily"}))
    ids = by_hand.write(20)
    by_hand.run(
        on_purpose("UPDATE outbox SET occurred_at = now() - '40 days'::interval WHERE position % 2 = 0")
    )
    by_hand.publish(without=ids[:2])
    with Reconciler(by_hand.definition) as reconciler:
        status = reconciler.step(PATIENCE_SECONDS, wait=True, send_heartbeat=by_hand.confirm)
    assert (status.delivered, status.missing_ids) == (18, tuple(ids[:2]))


def test_prune_keeps_a_new_row_that_reuses_a_pruned_position_in_a_partitioned_outbox(
    new_relayed: NewRelayed,
) -> None:
    by_hand = HandPublished(new_relayed(outbox={"partition": "daily"}))

    def pruned() -> int:
        by_hand.run(
            on_purpose("UPDATE outbox SET occurred_at = now() - '40 days'::interval WHERE position < 4")
        )
        with by_hand.relayed.site.admin() as conn:
            return prune.prune(Pipeline(conn, by_hand.definition), prune.read_clock(conn)).rows

    by_hand.write(5)
    by_hand.publish()
    assert pruned() == 3
    by_hand.run(
        "INSERT INTO outbox OVERRIDING SYSTEM VALUE"
        " VALUES (gen_random_uuid(), 'order', 'k1', 'Late', 1, '{}', now(), 2)"
    )
    by_hand.trim("order", OFFSET_END)
    with pytest.raises(Refused, match="the only evidence of delivery"):
        pruned()


def test_reconciliation_includes_a_row_inserted_long_after_its_id_was_allocated(relayed: Relayed) -> None:
    by_hand = HandPublished(relayed)
    definition = adopted(by_hand, "bigserial PRIMARY KEY")
    by_hand.run("""SELECT nextval('"Events_Id_seq"') FROM generate_series(1, 2)""")
    by_hand.produce(write(by_hand, 1))
    with Reconciler(definition) as reconciler:
        by_hand.decided(reconciler)
        by_hand.confirm()
        by_hand.run("""INSERT INTO "Events" VALUES (1, 'order', 7), (2, 'order', 7)""")
        status = reconciler.step(PATIENCE_SECONDS)
        assert (status.in_flight, status.missing) == (2, 0)
    by_hand.produce([("order", "7", "1")])
    with Reconciler(definition) as reconciler:
        status = by_hand.decided(reconciler)
    assert (status.delivered, status.missing_ids) == (2, ("2",))
