"""Left-over properties disable no command, and what outboxctl adds does not disturb the outbox's users."""

from __future__ import annotations

import pytest

from fixtures.existing_outbox import DEBEZIUM_DEFAULT, ExistingOutbox
from outbox_consumers import inbox_script
from outbox_pipeline.adopt import corrections
from support.kafka_admin import administrator
from support.waiting import PATIENCE_SECONDS, until

pytestmark = pytest.mark.usefixtures("quick_apply")

LEFT_OVER = {
    "schema.whitelist": "public",
    "table.field.event.payload": "body",
    "key.converter.schemas.enable": "false",
    "schema.history.internal.kafka.topic": "history",
}


def lose_events(existing: ExistingOutbox) -> None:
    existing.run("connectors", "stop")
    until(
        lambda: existing.sql(
            "SELECT FROM pg_replication_slots WHERE slot_name = %s AND NOT active", existing.name
        )
    )
    existing.sql("SELECT pg_drop_replication_slot(%s)", existing.name)
    existing.write(5)


def test_properties_without_effect_do_not_disable_recover(existing: ExistingOutbox) -> None:
    existing.start(DEBEZIUM_DEFAULT, LEFT_OVER)
    assert not [limit for limit in existing.adopt("--add-position")["limits"] if "recover" in limit]
    existing.run("apply")
    lose_events(existing)

    existing.run("recover", exits=4)  # for the gap, since rows may have been deleted
    existing.await_delivery()
    assert len({one.value for one in existing.records}) == 1
    assert all(one.key.isdigit() for one in existing.records)
    assert LEFT_OVER.items() <= existing.client.config(existing.name).items()


def test_the_refusal_for_an_unknown_property_says_where_to_remove_it(existing: ExistingOutbox) -> None:
    existing.start(DEBEZIUM_DEFAULT, {"topic.delimiter": ".", "novel.option": "1"})
    step = "remove novel.option from connector"
    assert any(step in limit for limit in existing.adopt("--add-position")["limits"])
    existing.run("apply")
    lose_events(existing)
    assert step in existing.run("recover", exits=7).err

    config = existing.client.config(existing.name)
    existing.client.put_config(existing.name, {key: config[key] for key in config.keys() - {"novel.option"}})
    existing.edit("    novel.option: secret\n", "")
    existing.run("recover", exits=4)  # for the gap, since rows may have been deleted
    existing.await_delivery()


@pytest.mark.parametrize("is_among_events", [True, False])
def test_the_heartbeats_stay_away_from_the_subscribers(
    existing: ExistingOutbox, is_among_events: bool
) -> None:
    existing.start(DEBEZIUM_DEFAULT, {"topic.prefix": existing.name + ".event" * is_among_events})
    assert not [limit for limit in existing.adopt()["limits"] if "heartbeat" in limit]
    assert "proved" in existing.run("apply").out
    existing.assert_consumers_saw_no_difference()

    admin = administrator({"bootstrap.servers": existing.database.server.kafka})
    topics = admin.list_topics(timeout=PATIENCE_SECONDS).topics
    assert [topic for topic in topics if topic.startswith(f"{existing.name}.event.")] == [
        f"{existing.name}.event.order"
    ]
    assert (f"__outbox-heartbeat.{existing.name}" in topics) == is_among_events

    again = existing.run("-f", "again.yaml", "--json", "adopt", "--connector", existing.name).document()
    assert not [limit for limit in again["limits"] if "heartbeat" in limit or "replay" in limit]
    existing.run("-f", "again.yaml", "plan")


def test_adopting_again_moves_heartbeats_that_are_among_the_events(
    existing: ExistingOutbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    existing.start(DEBEZIUM_DEFAULT, {"topic.prefix": f"{existing.name}.event"})
    with monkeypatch.context() as as_in_release_0_2:
        as_in_release_0_2.setattr(corrections, "_moving_heartbeats", lambda *_: {})
        existing.adopt()
    existing.run("apply")

    existing.run("-f", "again.yaml", "adopt", "--connector", existing.name)
    assert "proved" in existing.run("-f", "again.yaml", "apply").out
    assert f"__outbox-heartbeat.{existing.name}" in existing.client.config(existing.name).values()
    existing.run("-f", "again.yaml", "plan")


def test_our_own_tables_pass_our_checks_in_a_publication_of_all_tables(existing: ExistingOutbox) -> None:
    existing.start(DEBEZIUM_DEFAULT)
    existing.adopt("--add-position")
    existing.run("apply")
    existing.run("inbox", "init", "--webhooks", "--dsn", f"dbname={existing.database.name}")
    existing.sql("ALTER TABLE inbox_journal REPLICA IDENTITY DEFAULT")  # as earlier releases have left it
    existing.sql(inbox_script())
    existing.run("switch", "--to", "relay", exits=None)

    without_identity = """SELECT relname FROM pg_class AS c
        WHERE relkind = 'r' AND relnamespace = 'public'::regnamespace AND relreplident = 'd'
          AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary)"""
    assert existing.sql(without_identity) == []
