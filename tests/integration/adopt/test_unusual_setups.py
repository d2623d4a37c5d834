"""Existing pipelines that could be harmed: by a restart, by the relay, or against the will of an operator."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
from confluent_kafka import OFFSET_END, Message, TopicPartition

from fixtures.existing_outbox import DEBEZIUM_DEFAULT, ExistingOutbox
from fixtures.stack import Stack
from local_stack.instance import load
from local_stack.layout import Layout
from outbox_connectors.connector import strimzi
from outbox_connectors.connector.record_format import JSON_CONVERTER
from outbox_connectors.errors import ExitCode
from outbox_consumers import RecordLayout
from outbox_consumers.event_ids import USUAL
from outbox_consumers.records.mapped_event import read_event
from outbox_pipeline.connect import connector_files
from outbox_pipeline.servers.kafka.topic_reader import Arrival
from support.kafka_admin import administrator
from support.lost_slot import lose_slot
from support.waiting import PATIENCE_SECONDS, until

pytestmark = pytest.mark.usefixtures("quick_apply")


def read_differing_kinds(existing: ExistingOutbox) -> set[str]:
    objects = existing.run("--json", "plan", exits=None).document()["objects"]
    return {one["kind"] for one in objects if one["state"] != "present"}


@pytest.mark.slow
def test_read_only_commands_work_with_just_a_connector_name_and_url(
    existing: ExistingOutbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    existing.start(DEBEZIUM_DEFAULT)
    environ = existing.database.server.environ
    for variable in set(environ) - {"PATH", "OUTBOX_KAFKA_BOOTSTRAP"}:
        monkeypatch.delenv(variable, raising=False)
    look = ("--connector", existing.name, "--url", environ["OUTBOX_CONNECT_URL"])
    before = existing.sql("SELECT count(*) FROM pg_class"), existing.client.config(existing.name)

    status = existing.run(*look, "--json", "status", exits=None).document()
    assert (status["slot"]["name"], status["severity"] == "critical") == (existing.name, False)
    assert existing.name in existing.run(*look, "slots", exits=None).out
    assert "RUNNING" in existing.run(*look, "connectors", "status").out
    doctor = existing.run(*look, "doctor", exits=ExitCode.WARNING).out
    assert "literal_secret" in doctor
    assert not re.search(r"\b(connector_|task_failed)", doctor)
    assert existing.run(*look, "--json", "audit").document()["delivered"] == len(existing.written)
    assert "outboxctl adopt" in existing.run(*look, "apply", exits=ExitCode.USAGE).err

    assert (existing.sql("SELECT count(*) FROM pg_class"), existing.client.config(existing.name)) == before
    assert list(Path().iterdir()) == []


@pytest.mark.slow
def test_commands_suggested_by_status_work_without_a_definition_file(existing: ExistingOutbox) -> None:
    existing.start(DEBEZIUM_DEFAULT)

    def follow(verdict: str, *options: str) -> None:
        found = existing.run(*options, "--json", "status", "--interval", "0.2", exits=None).document()
        assert found["verdict"] == verdict
        for command in found["next_step"]["commands"]:
            existing.run(*shlex.split(command)[1:])

    look = ("--connector", existing.name, "--url", existing.database.server.connect_url.rstrip("/") + "/")
    existing.client.pause(existing.name)
    follow("connector_stopped", *look)
    existing.write(1)
    existing.await_delivery()
    existing.sql("DROP PUBLICATION dbz_publication")
    follow("publication_missing", *look)  # its repair needs a definition file
    assert Path(f"{existing.name}.yaml").exists()


@pytest.mark.slow
def test_adopt_and_apply_preserve_config_provider_references(existing: ExistingOutbox) -> None:
    names = {
        "slot.name": existing.name,
        "topic.prefix": existing.name,
        "database.dbname": existing.database.name,
    }
    file = load(Layout(), existing.database.server.name).connector_secrets_file
    with file.open("a", encoding="utf-8") as secrets:
        secrets.writelines(f"{key}={value}\n" for key, value in names.items())
    references = {key: f"${{file:{file}:{key}}}" for key in names}
    typed = {"transforms.outbox.table.fields.additional.placement": "type:header:eventType"}
    existing.start(DEBEZIUM_DEFAULT, references | typed)

    existing.adopt(*(f"--resolve={key}={value}" for key, value in names.items()))
    assert "proved" in existing.run("apply").out
    existing.run("plan")
    assert references.items() <= (existing.client.config(existing.name) or {}).items()
    assert existing.run("--json", "status", exits=None).document()["connector"]["made_by_apply"] is not False
    existing.run("connectors", "offsets", "show")
    assert "  Placed  " in existing.run("tail", "--from-beginning", "--max", "1").out
    existing.assert_consumers_saw_no_difference()


@pytest.mark.slow
def test_restart_is_refused_for_a_connector_configured_to_drop_its_slot_on_stop(
    existing: ExistingOutbox,
) -> None:
    existing.start(DEBEZIUM_DEFAULT, {"slot.drop.on.stop": "true", "table.include.list": None})
    existing.adopt("--add-position")
    existing.run("connectors", "restart", exits=ExitCode.REFUSED)
    step = existing.run("--json", "apply", exits=ExitCode.REFUSED).document()["error"]["remedy"]
    assert "outbox.rows: kept" in existing.run("recover", exits=ExitCode.REFUSED).err
    existing.keep_rows()
    existing.sql("CREATE TABLE heartbeat (id integer PRIMARY KEY)")
    assert "skips the slot's unread changes" in existing.run("recover", exits=ExitCode.REFUSED).err
    existing.sql("DROP TABLE heartbeat")
    with existing.writing():
        recovered = existing.run(*shlex.split(step, comments=True)[1:], exits=ExitCode.WARNING)
    assert "outboxctl write-off" in recovered.err  # the slot was gone before the table had its trigger
    assert read_differing_kinds(existing) == {"checkpoint", "index"}  # delivery does not wait for these
    existing.assert_consumers_saw_no_difference()


@pytest.mark.slow
def test_switch_to_relay_is_rejected_if_the_relay_cannot_fully_replace_the_connector(
    existing: ExistingOutbox,
) -> None:
    existing.start(
        DEBEZIUM_DEFAULT,
        {"table.include.list": "public.outboxevent,public.heartbeat", "errors.tolerance": "all"},
    )
    existing.adopt("--add-position", exits=ExitCode.CRITICAL)
    existing.run("relay", "--init", "--stripes", "1")

    def refusal() -> str:
        return existing.run("switch", "--to", "relay", exits=ExitCode.REFUSED).err

    assert "the application may delete rows" in refusal()
    existing.edit("key: plain", "key: json_with_schema")  # a wrong guess about the worker's converter
    assert "the key of the record at offset" in refusal()
    existing.sql("CREATE TABLE heartbeat (id integer PRIMARY KEY)")
    assert "the connector also captures table public.heartbeat" in refusal()
    existing.run("destroy", "--yes", exits=ExitCode.REFUSED)
    existing.assert_consumers_saw_no_difference()

    unsafe = existing.adopt("--dry-run", exits=ExitCode.CRITICAL)["unsafe"]
    (tolerance,) = (one for one in unsafe if "tolerance" in one["cause"])
    assert not tolerance["evidence"], "not corrected: the first row of the other table would fail the task"


@pytest.mark.slow
def test_recover_does_not_republish_rows_whose_kafka_records_have_expired(existing: ExistingOutbox) -> None:
    existing.start(DEBEZIUM_DEFAULT)
    admin, topic = (
        administrator({"bootstrap.servers": existing.database.server.kafka}),
        existing.records[0].topic,
    )
    for deletion in admin.delete_records([TopicPartition(topic, n, OFFSET_END) for n in range(3)]).values():
        deletion.result(PATIENCE_SECONDS)
    existing.write(5)
    existing.await_delivery()
    existing.adopt("--add-position")
    existing.keep_rows()
    existing.run("apply", "--no-wait")
    assert existing.sql("SELECT to_regclass('outboxevent_position') IS NOT NULL") == [(True,)]
    existing.run("relay", "--init", "--stripes", "1")

    recovered = existing.run("--json", "recover", exits=ExitCode.WARNING).document()
    assert (recovered["published"], recovered["audit"]["unknown_count"]) == (0, 7)
    refused = existing.run("switch", "--to", "relay", exits=ExitCode.REFUSED).err
    assert "7 rows (column position: 1 to 7)" in refused
    assert "0 events published" in existing.run("recover", "--delivered-until=7").out
    existing.run("switch", "--to", "relay", "--delivered-until", "7")
    existing.write(5)
    existing.run("switch", "--to", "cdc")
    existing.assert_consumers_saw_no_difference()


@pytest.mark.slow
def test_relay_dead_letters_an_unpublishable_row_and_retry_puts_it_back_in_the_outbox(
    existing: ExistingOutbox,
) -> None:
    one_topic = {"transforms.outbox.route.topic.replacement": f"{existing.name}.events"}
    existing.start(DEBEZIUM_DEFAULT, one_topic)
    existing.adopt("--add-position", "--add-constraints")
    existing.keep_rows()
    existing.run("apply", "--no-wait")
    existing.run("relay", "--init", "--stripes", "1")
    assert (
        existing.sql("SELECT convalidated FROM pg_constraint WHERE conname LIKE '%fits%'") == [(False,)] * 3
    )
    existing.run("switch", "--to", "relay")
    relay = ("relay", "--until-empty", "--workers", "1")

    existing.sql("ALTER TABLE outboxevent ADD attempts integer DEFAULT 3, ADD note json DEFAULT '{ }'")
    assert "run outboxctl relay --init" in existing.run(*relay, exits=ExitCode.FAILED).err
    existing.run("relay", "--init")

    existing.sql("INSERT INTO outboxevent VALUES (gen_random_uuid(), 'order', 'x', 'Placed', '[1]')")
    row = existing.sql("SELECT outboxevent::text FROM outboxevent")
    existing.write(5)
    existing.run(*relay, exits=ExitCode.WARNING)
    existing.await_delivery()
    assert "cannot expand" in existing.run("dead-letters", "outbox", "list").out
    existing.run("dead-letters", "outbox", "retry", "--all")
    assert existing.sql("SELECT outboxevent::text FROM outboxevent") == row


@pytest.mark.slow
def test_apply_does_not_modify_a_connector_managed_by_a_kubernetes_operator(
    own_roles: Callable[[Stack, str], None], existing: ExistingOutbox
) -> None:
    """Its table belongs to the application's role, and its password is a reference."""
    server, role = existing.database.server, existing.name
    own_roles(server, role)
    own_roles(server, f"{role}_app")
    existing.sql(f"CREATE ROLE {role} LOGIN SUPERUSER PASSWORD '{server.environ['OUTBOX_CDC_PASSWORD']}'")
    login = {"database.user": role, "database.password": "${env:OUTBOX_CDC_PASSWORD}", "tasks.max": "1"}
    existing.start(DEBEZIUM_DEFAULT, login)
    existing.sql(f"CREATE ROLE {role}_app; ALTER TABLE outboxevent OWNER TO {role}_app")
    before, file = existing.client.config(existing.name) or {}, Path("connector.yaml")
    file.write_text(strimzi.as_yaml(strimzi.resource(existing.name, before, "connect")), "utf-8")
    existing.run("connectors", "validate", "--file", str(file), exits=ExitCode.WARNING)

    assert f"marks role {role}_app as trusted" in existing.run("adopt", "--file", str(file)).err
    applied = existing.run("apply", exits=ExitCode.DIFFERENT)
    assert existing.client.config(existing.name) == before
    assert "outboxctl render --format kafkaconnector" in applied.out
    file.write_text(existing.run("render", "--format", "kafkaconnector").out, "utf-8")
    existing.client.put_config(*connector_files.read_file(file, None))  # as the operator would
    until(lambda: read_differing_kinds(existing) == {"checkpoint", "gap"}, "the update", pause_seconds=1)
    existing.run("apply", "--no-wait")
    existing.run("plan")
    assert (
        "a Kubernetes operator manages" in existing.run("switch", "--to", "relay", exits=ExitCode.REFUSED).err
    )
    existing.assert_consumers_saw_no_difference()


@pytest.mark.slow
def test_a_partitioned_outbox_with_cloudevents_can_be_consumed_and_adopted(existing: ExistingOutbox) -> None:
    """Its partitions are captured by a pattern, and Debezium's CloudEventsConverter writes the records."""
    existing.sql(
        """CREATE TABLE outbox (id uuid, aggregatetype text, aggregateid text, type text, payload jsonb,
           year int, PRIMARY KEY (id, year)) PARTITION BY LIST (year);
           CREATE TABLE outbox_2020 PARTITION OF outbox FOR VALUES IN (2020);
           CREATE TABLE outbox_2021 PARTITION OF outbox FOR VALUES IN (2021)"""
    )
    properties = {
        "table.include.list": "public.outbox.*",
        "transforms": "meta,outbox",
        "transforms.meta.type": "org.apache.kafka.connect.transforms.HeaderFrom$Value",
        "transforms.meta.fields": "source,op,transaction",
        "transforms.meta.headers": "source,op,transaction",
        "transforms.meta.operation": "copy",
        "transforms.outbox.table.expand.json.payload": "true",
        "transforms.outbox.table.fields.additional.placement": "type:header,type:header:dataSchemaName",
        "key.converter": JSON_CONVERTER,
        "key.converter.schemas.enable": "false",
        "value.converter": "io.debezium.converters.CloudEventsConverter",
        "value.converter.metadata.source": "header",
        "header.converter": JSON_CONVERTER,
        "header.converter.schemas.enable": "true",
    }
    existing.client.put_config(existing.name, existing.config(properties))
    streaming = "SELECT FROM pg_stat_activity WHERE datname = %s AND query LIKE 'START_REPLICATION%%'"
    until(lambda: existing.sql(streaming, existing.database.name), "streaming", pause_seconds=0.3)
    ((event_id,),) = existing.sql(
        """INSERT INTO outbox VALUES (gen_random_uuid(), 'order', '7', 'Placed', '{"n": 1}', 2021)
           RETURNING id"""
    )

    def arrived() -> list[Arrival]:
        existing.reader.follow(re.compile(rf"{existing.name}\.event.*"))
        return list(existing.reader.read(0.5))

    (record,) = until(arrived, "the record")
    message = Message(record.topic, 0, 0, record.key, record.value, list(record.headers))
    event = read_event(message, USUAL, RecordLayout.named("cloudevents-structured"))
    assert (event.id, event.type, event.key, event.data) == (event_id, "Placed", "7", {"n": 1})

    report = existing.adopt()
    assert "table: public.outbox\n" in Path("outbox.yaml").read_text("utf-8")
    assert not [risk for risk in report["unsafe"] if "partition" in risk["cause"]]
    assert not [text for text in report["different"] if "WAL" in text or "stops" in text]
    assert [
        risk
        for risk in report["unsafe"]
        if "WAL accumulates" in risk["cause"] or "WAL grows" in risk["cause"]
    ]


def adopt_with_two_unpublished_rows(existing: ExistingOutbox) -> None:
    """Adopt a connector that started after two rows were written, and took no snapshot."""
    old_rows = "INSERT INTO outboxevent VALUES (gen_random_uuid(), 'order', 'old', 'Placed');" * 2
    setup = replace(DEBEZIUM_DEFAULT, create=f"{DEBEZIUM_DEFAULT.create}; {old_rows}")
    existing.start(setup, {"snapshot.mode": "no_data"})
    existing.adopt("--add-position")
    existing.keep_rows()
    existing.run("apply", "--no-wait")


@pytest.mark.slow
def test_rows_from_before_an_adopted_connector_are_published_only_on_request(
    existing: ExistingOutbox,
) -> None:
    adopt_with_two_unpublished_rows(existing)
    existing.run("relay", "--init", "--stripes", "1")

    existing.run("connectors", "stop", "--force")
    existing.write(5)
    lose_slot(existing.database, existing.name)

    recovered = existing.run("--json", "recover", exits=ExitCode.CRITICAL)
    assert recovered.document()["published"] == 5
    assert "2 rows up to position 2 may be older than the connector" in recovered.err
    assert "2 rows" in existing.run("switch", "--to", "relay", exits=ExitCode.REFUSED).err
    assert existing.run("--json", "recover", "--include-unknown", exits=None).document()["published"] == 2


@pytest.mark.slow
@pytest.mark.parametrize("noticed", [True, False])
def test_after_a_topic_was_deleted_recover_publishes_its_rows_but_not_older_ones(
    existing: ExistingOutbox, noticed: bool
) -> None:
    adopt_with_two_unpublished_rows(existing)

    def counted(outcome: str) -> int:
        return existing.run("--json", "status", exits=None).document()["reconciliation"][outcome]

    until(lambda: counted("delivered") == len(existing.written), "a checkpoint with the delivered rows")
    admin = administrator({"bootstrap.servers": existing.database.server.kafka})
    topic = f"{existing.name}.event.order"
    admin.delete_topics([topic])[topic].result(PATIENCE_SECONDS)
    until(lambda: topic not in admin.list_topics(timeout=PATIENCE_SECONDS).topics, "the topic's deletion")
    existing.run("apply", "--no-wait")
    if noticed:
        until(lambda: counted("missing") == len(existing.written) + 2, "a checkpoint with the loss")

    recovered = existing.run("--json", "recover", exits=ExitCode.CRITICAL)
    assert recovered.document()["published"] == len(existing.written)
    assert "2 rows up to position 2 may be older than the connector" in recovered.err
