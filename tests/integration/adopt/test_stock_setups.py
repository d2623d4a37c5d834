"""Set-ups made by hand are adopted under load, go to the relay and back, and lose their slot."""

from __future__ import annotations

import pytest

from fixtures.existing_outbox import DEBEZIUM_DEFAULT, ExistingOutbox, StockSetup
from outbox_connectors.connector.record_format import BINARY_CONVERTERS, JSON_CONVERTER, STRING_CONVERTER
from outbox_connectors.errors import ExitCode
from support.run_length import LONG
from support.waiting import until

pytestmark = [pytest.mark.past_retention, pytest.mark.usefixtures("quick_apply")]

MIXED_CASE_AVRO = StockSetup(
    """CREATE TABLE "OutboxMessages" ("Id" bigserial PRIMARY KEY, "Topic" text NOT NULL, "Key" text NOT NULL,
       "Type" text NOT NULL, "Body" bytea NOT NULL, "CreatedAt" timestamp NOT NULL DEFAULT now())""",
    r"""INSERT INTO "OutboxMessages" ("Topic", "Key", "Type", "Body")
        VALUES ('Order', %s, 'Placed', '\x000000000106416461c601') RETURNING "Id" """,
    {
        "table.include.list": "public.Outbox.*",
        "transforms.outbox.table.field.event.id": "Id",
        "transforms.outbox.table.field.event.key": "Key",
        "transforms.outbox.table.field.event.payload": "Body",
        "transforms.outbox.route.by.field": "Topic",
        "transforms.outbox.table.fields.additional.placement": "Type:header",
        "key.converter": STRING_CONVERTER,
        "value.converter": BINARY_CONVERTERS[0],
        "errors.tolerance": "all",
    },
)
OWN_SCHEMA = StockSetup(
    """CREATE SCHEMA parcel; CREATE TABLE parcel.outbox_event (id varchar(36) PRIMARY KEY,
       aggregatetype varchar(99) NOT NULL, aggregateid varchar(99) NOT NULL, type varchar(99) NOT NULL,
       payload varchar(4000) NOT NULL, created_at timestamptz NOT NULL DEFAULT now())""",
    """INSERT INTO parcel.outbox_event
       VALUES (gen_random_uuid(), 'order', %s, 'Shipped', '{"to":  "Köln"}') RETURNING id""",
    {
        "schema.include.list": "parcel",
        "publication.name": "parcels",
        "publication.autocreate.mode": "filtered",
        "transforms.outbox.table.fields.additional.placement": "type:header:eventType",
        "key.converter": JSON_CONVERTER,
        "value.converter": JSON_CONVERTER,
    },
)
# The other files of this folder adopt Debezium's default set-up.
SETUPS = {"avro": MIXED_CASE_AVRO, "schema": OWN_SCHEMA, **({"default": DEBEZIUM_DEFAULT} if LONG else {})}


@pytest.mark.slow
@pytest.mark.parametrize("setup", SETUPS.values(), ids=list(SETUPS))
def test_adopting_switching_and_recovering_a_pipeline_is_invisible_to_consumers(
    existing: ExistingOutbox, setup: StockSetup
) -> None:
    existing.start(setup)
    with existing.writing():
        _adopt(existing)
        existing.keep_rows()
        _set_up_relay(existing)
        existing.run("switch", "--to", "relay")
    existing.run("relay", "--until-empty", "--workers", "1")
    existing.await_delivery()
    existing.write(10)
    relay = until(lambda: existing.run("--json", "status", exits=None).document()["relay"], "a sample")
    assert relay["stripes"] == 2
    with existing.writing():
        existing.run("switch", "--to", "cdc")
    existing.run("plan")
    until(
        lambda: existing.run("--json", "status", exits=None).document()["reconciliation"]["kept_since"],
        "the new trigger counts",
    )
    _lose_slot(existing)
    with existing.writing():
        existing.run("recover")
    existing.assert_consumers_saw_no_difference()
    audited = existing.run("--json", "audit").document()
    assert [audited[name] for name in ("missing_count", "duplicated", "unexpected")] == [0, 0, 0]
    if setup is MIXED_CASE_AVRO:  # its publication FOR ALL TABLES covers the history too
        existing.edit("\noutbox:\n", "\noutbox:\n  retention: 1ms\n")
        assert existing.run("--json", "prune").document()["rows"] == len(existing.written)


def _adopt(existing: ExistingOutbox) -> None:
    before = existing.client.config(existing.name) or {}
    report = existing.adopt()
    assert existing.client.config(existing.name) == before
    assert "newest records equal those that the relay would write" in report["same"][-1]

    announced = [change for risk in report["unsafe"] for change in risk["evidence"].get("changes", ())]
    objects = existing.run("--json", "plan", exits=ExitCode.DIFFERENT).document()["objects"]
    *objects, checkpoint, gaps = objects  # their absence loses no event, so the report omits them
    assert (checkpoint["kind"], gaps["kind"]) == ("checkpoint", "gap")
    assert {one["kind"] for one in objects if one["state"] != "present"} == {
        "table",
        "heartbeat",
        "topic",
        "connector",
    }
    assert len(announced) == sum(len(one["changes"]) + (one["state"] == "missing") for one in objects)

    applied = existing.run("apply")
    assert f"slot {existing.name}: present" in applied.err
    assert "proved" in applied.out
    after = existing.client.config(existing.name) or {}
    changed = {key for key in {*before, *after} if before.get(key) != after.get(key)}
    assert changed == {change.split(": ")[1] for change in announced if change.startswith("connector")}
    existing.run("plan")
    existing.run("watch", "--heartbeat-only", "--once")


def _set_up_relay(existing: ExistingOutbox) -> None:
    command = ("relay", "--init", "--stripes", "2")
    if existing.setup is not MIXED_CASE_AVRO:
        refused = existing.run(*command, exits=ExitCode.REFUSED)
        assert "set outbox.add_position: true and run the command again" in refused.err
        assert "blocks its readers and writers for less than a second" in refused.err
        existing.edit("add_position: false", "add_position: true")
        for previewing in (("plan",), ("recover", "--dry-run")):
            preview = existing.run(*previewing, exits=None)
            assert "blocks its readers and writers for" in preview.out + preview.err
        assert "ACCESS EXCLUSIVE" in existing.run("plan", "--sql", exits=ExitCode.DIFFERENT).out
    existing.run(*command)


def _lose_slot(existing: ExistingOutbox) -> None:
    existing.run("connectors", "stop")
    drop = """SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots
              WHERE slot_name = %s AND NOT active"""
    until(lambda: existing.sql(drop, existing.name), "the release of the slot", pause_seconds=0.3)
    existing.write(20)
