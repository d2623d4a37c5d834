"""`outboxctl plan | apply | destroy | render` on a whole pipeline: PostgreSQL, Kafka and Connect for real."""

from __future__ import annotations

import json
import re
import signal
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest
from psycopg import sql
from psycopg.conninfo import make_conninfo

from fixtures.stack import Stack
from outbox_pipeline import live_pipeline
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.diagnostics import doctor
from outbox_pipeline.servers.kafka import topics
from support.harness import PASSWORD, Pipeline
from support.waiting import PATIENCE_SECONDS, until


@pytest.fixture
def pipeline(own_pipeline: Pipeline) -> Pipeline:
    return own_pipeline


@pytest.mark.core
def test_apply_creates_a_working_pipeline_and_restores_a_dropped_publication(pipeline: Pipeline) -> None:
    before = pipeline.run("plan")
    assert before.code == 3
    applied = pipeline.run("apply")
    assert (applied.code, applied.err.count("created")) == (0, 15)
    assert re.search(r"proved: the task is running \(watched for \d+\.\d s\)", applied.out)
    assert "canary went from PostgreSQL to Kafka in" in applied.out
    assert pipeline.run("plan").code == 0

    pipeline.sql("DROP PUBLICATION {publication}")
    name = pipeline.site.definition.postgres.publication
    dropped = pipeline.run("plan")
    assert dropped.code == 3
    assert f"missing    publication  {name}" in dropped.out
    mended = pipeline.run("apply", "--no-wait")
    assert mended.code == 0
    assert "skips, without any error, rows of public.outbox" in mended.err

    again = pipeline.run("--json", "apply")
    assert again.code == 0
    assert {one["state"] for one in again.document()["objects"]} == {"present"}
    assert again.document()["proof"]["canary_seconds"] > 0
    assert pipeline.run("plan").code == 0


@pytest.mark.slow
def test_destroy_removes_pipeline_objects_but_keeps_tables_and_topics(pipeline: Pipeline) -> None:
    assert pipeline.run("apply", "--no-wait").code == 0
    dry = pipeline.run("--json", "destroy", "--dry-run")
    assert {one["action"] for one in dry.document()["objects"]} == {"remove", "keep"}
    assert pipeline.plan() == {}
    asked = pipeline.run("destroy")
    assert asked.code == 2
    assert "add --yes" in asked.err

    done = pipeline.run("--json", "destroy", "--yes").document()["objects"]
    assert {one["kind"]: one["action"] for one in done} == {
        "connector": "removed", "slot": "removed", "publication": "removed", "role": "removed",
        "heartbeat": "removed", "topic": "keep", "table": "keep",
    }  # fmt: skip
    left = pipeline.plan()
    assert not [title for title in left if title.startswith(("table", "topic"))]
    again = pipeline.run("--json", "destroy", "--yes").document()["objects"]
    assert {one["action"] for one in again} == {"absent", "keep"}
    assert pipeline.run("apply", "--no-wait").code == 0, "and it can be made again"


@pytest.mark.slow
def test_a_database_owner_without_superuser_can_run_apply_and_destroy(
    pipeline: Pipeline, own_roles: Callable[[Stack, str], None]
) -> None:
    server, name = pipeline.site.database.server, f"{pipeline.site.definition.pipeline}_admin"
    own_roles(server, name)
    with pipeline.site.database.connect() as conn:
        role, database = sql.Identifier(name), sql.Identifier(pipeline.site.database.name)
        create = sql.SQL("CREATE ROLE {} LOGIN CREATEROLE REPLICATION PASSWORD {}")
        conn.execute(create.format(role, PASSWORD))
        conn.execute(sql.SQL("ALTER DATABASE {} OWNER TO {}").format(database, role))
    conninfo = make_conninfo(pipeline.site.database.conninfo, user=name, password=PASSWORD)
    owner = pipeline.changed(postgres={"admin": conninfo})
    assert owner.run("apply", "--no-wait").code == 0
    assert owner.plan() == {}
    done = owner.run("--json", "destroy", "--yes", "--data").document()["objects"]
    assert {one["action"] for one in done} == {"removed"}


@pytest.mark.slow
def test_destroy_with_skip_keeps_the_objects_of_the_skipped_services(pipeline: Pipeline) -> None:
    assert pipeline.run("apply", "--no-wait").code == 0
    with pipeline.client() as client:
        client.delete(pipeline.site.definition.connect.connector)
    deaf = pipeline.changed(
        connect={"url": "http://127.0.0.1:1"}, kafka={"client": {"bootstrap.servers": "127.0.0.1:1"}}
    )
    answer = deaf.run("destroy", "--yes")
    assert answer.code == 6
    assert "destroy --skip connect" in answer.err
    skipping = ("destroy", "--yes", "--skip", "connect", "--skip", "kafka")
    done = deaf.run("--json", *skipping).document()["objects"]
    assert {one["kind"]: (one["action"], one["why"]) for one in done if one["kind"] != "table"} == {
        "connector": ("keep", "--skip connect"), "topic": ("keep", "--skip kafka"),
        "slot": ("removed", ""), "publication": ("removed", ""), "role": ("removed", ""),
        "heartbeat": ("removed", ""),
    }  # fmt: skip


def test_destroy_with_the_data_flag_drops_pipeline_tables_but_not_application_tables(
    untouched: Pipeline,
) -> None:
    untouched = untouched.changed(outbox={"rows": "deleted"})  # so the relay has no history table
    assert untouched.run("relay", "--init").code == 0
    untouched.sql("CREATE TABLE outbox_history (id int)")

    def tables(pipeline: Pipeline) -> dict[str, str]:
        found = pipeline.run("--json", "destroy", "--data", "--dry-run").document()["objects"]
        return {one["name"].removeprefix("public."): one["action"] for one in found if one["kind"] == "table"}

    own = [
        "outbox",
        "outbox_dedup",
        "outbox_gap",
        "outbox_write_off",
        "outbox_checkpoint",
        "outbox_dead_letter",
        "outbox_relay_batch",
        "outbox_relay",
        "outbox_publisher",
    ]
    assert tables(untouched.changed(outbox={"columns": {"id": "id"}})) == dict.fromkeys(own, "keep")
    assert tables(untouched) == dict.fromkeys(own, "remove")
    assert untouched.run("destroy", "--data", "--yes").code == 0
    assert untouched.sql("SELECT tablename FROM pg_tables WHERE schemaname = 'public'") == [
        ("outbox_history",)
    ]


def test_destroy_keeps_a_slot_and_publication_that_belong_to_something_else(pipeline: Pipeline) -> None:
    pipeline.sql("CREATE TABLE customers (id int PRIMARY KEY)")
    pipeline.sql("CREATE PUBLICATION {publication} FOR TABLE customers")
    pipeline.sql("SELECT pg_create_logical_replication_slot({slot}, 'test_decoding')")
    done = pipeline.run("--json", "destroy", "--yes").document()["objects"]
    assert [(one["kind"], one["action"], one["why"]) for one in done][1:3] == [
        ("slot", "keep", f"it is for test_decoding in database {pipeline.site.database.name}"),
        ("publication", "keep", "it publishes public.customers too"),
    ]


@pytest.mark.slow
def test_plan_shows_connector_config_drift_by_field_and_apply_fixes_it(pipeline: Pipeline) -> None:
    assert pipeline.run("apply", "--no-wait").code == 0
    name = pipeline.site.definition.connect.connector
    with pipeline.client() as client:
        config = client.config(name)
        assert config is not None
        plain = pipeline.site.database.server.environ["OUTBOX_CDC_PASSWORD"]
        client.put_config(name, {**config, "poll.interval.ms": "500", "database.password": plain})
    (found,) = (
        one for one in pipeline.run("--json", "plan").document()["objects"] if one["kind"] == "connector"
    )
    assert found["state"] == "different"
    assert found["changes"] == [
        {"field": "database.password", "have": "***", "want": "${env:OUTBOX_CDC_PASSWORD}"},
        {"field": "poll.interval.ms", "have": "500", "want": config["poll.interval.ms"]},
    ]
    assert pipeline.run("apply", "--no-wait").code == 0
    assert pipeline.plan() == {}


@pytest.mark.slow
def test_plan_reports_a_failed_connector_task_and_apply_restarts_it(pipeline: Pipeline) -> None:
    assert pipeline.run("apply", "--no-wait").code == 0
    name = pipeline.site.definition.connect.connector
    pipeline.sql("DROP PUBLICATION {publication}")
    with pipeline.client() as client:
        client.restart(name)
        until(lambda: (status := client.status(name)) is not None and status.failed)
    plan = pipeline.plan()
    assert plan[f"connector {name}"] == "different"
    assert pipeline.run("apply", "--no-wait").code == 0
    until(lambda: pipeline.plan() == {})


@pytest.mark.slow
def test_apply_does_not_resume_a_stopped_connector_and_suggests_the_resume_command(
    pipeline: Pipeline,
) -> None:
    assert pipeline.run("apply", "--no-wait").code == 0
    name = pipeline.site.definition.connect.connector
    with pipeline.client() as client:
        client.stop(name)
    answer = pipeline.run("apply")
    assert answer.code == 1
    assert f"outboxctl connectors resume {name}" in answer.err


def test_apply_does_not_take_over_a_connector_that_reads_another_slot(pipeline: Pipeline) -> None:
    assert pipeline.run("apply", "--no-wait").code == 0
    other = pipeline.changed(postgres={"slot": f"{pipeline.site.definition.pipeline}_other"})
    answer = other.run("apply", "--no-wait")
    assert answer.code == 1
    assert "reads a different source: slot.name is" in answer.err
    pipeline.run("destroy", "--yes")
    other.run("destroy", "--yes")


@pytest.mark.parametrize(
    ("config", "complaint"),
    [
        (
            {"database.password": "${env:NOBODY_SET_THIS}"},
            "the worker cannot resolve ${env:NOBODY_SET_THIS} and sends it literally",
        ),
        ({"database.user": "${secretsmanager:prod/outbox:user}"}, "the value of database.user"),
        ({"database.port": "1"}, "refused"),
        ({"transforms.outbox.type": "org.example.Nothing"}, "transforms.outbox.type"),
    ],
)
def test_apply_reports_why_kafka_connect_rejects_the_connector_config(
    pipeline: Pipeline, config: dict[str, str], complaint: str
) -> None:
    answer = pipeline.changed(connect={"config": config}).run("apply")
    assert answer.code == 1
    assert complaint in answer.err
    assert answer.err.count("error:") == 1
    with pipeline.client() as client:
        assert client.config(pipeline.site.definition.connect.connector) is None


def test_apply_fails_when_the_config_passes_validation_but_the_task_fails(pipeline: Pipeline) -> None:
    """Validation finds nothing wrong with an undefined predicate; the task fails at its start."""
    broken = pipeline.changed(connect={"config": {"transforms.outbox.predicate": "nobody"}})
    answer = broken.run("apply")
    assert answer.code == 1
    assert "FAILED" in answer.err


@pytest.mark.slow
def test_apply_adds_topic_partitions_only_with_the_add_partitions_flag(pipeline: Pipeline) -> None:
    assert pipeline.run("apply", "--no-wait").code == 0
    wider = pipeline.changed(kafka={"defaults": {"partitions": 4}})
    answer = wider.run("plan")
    assert "has 2 partitions, but the definition specifies 4" in answer.out
    assert wider.run("apply", "--no-wait").code == 1
    assert wider.run("apply", "--no-wait", "--add-partitions").code == 0
    assert wider.plan() == {}
    assert pipeline.plan() == {f"connector {wider.site.definition.connect.connector}": "different"}


@pytest.mark.slow
def test_apply_raises_topic_retention_but_never_lowers_it(pipeline: Pipeline) -> None:
    config = {"retention.ms": "600000", "max.message.bytes": "2000000"}
    assert pipeline.changed(kafka={"defaults": {"config": config}}).run("apply", "--no-wait").code == 0
    shorter = pipeline.changed(kafka={"defaults": {"config": {**config, "retention.ms": "60000"}}})
    answer = shorter.run("apply", "--no-wait")
    assert answer.code == 1
    assert "retention.ms is 600000, and changing it to 60000 could delete or reject events" in answer.err
    longer = pipeline.changed(kafka={"defaults": {"config": {**config, "retention.ms": "-1"}}})
    assert longer.run("apply", "--no-wait").code == 0
    name = pipeline.site.definition.kafka.topic_of("order")
    state = topics.inspect(pipeline.site.definition.kafka, [name])[name]
    assert state is not None
    assert state.config["retention.ms"] == "-1"


# -- interrupted -------------------------------------------------------------------------------------


@pytest.mark.slow
def test_ctrl_c_during_slot_creation_leaves_no_slot(pipeline: Pipeline) -> None:
    with open_transaction(pipeline), pipeline.start("apply", "--no-wait") as process:
        assert process.stderr is not None
        while "open transactions, the oldest is" not in (line := process.stderr.readline()):
            assert line
        until(lambda: pipeline.sql("SELECT 1 FROM pg_replication_slots WHERE slot_name = {slot}") != [])
        process.send_signal(signal.SIGINT)
        process.communicate(timeout=PATIENCE_SECONDS)
        assert process.returncode == 1
        until(lambda: pipeline.sql("SELECT 1 FROM pg_replication_slots WHERE slot_name = {slot}") == [])
    assert pipeline.run("apply", "--no-wait").code == 0


@contextmanager
def open_transaction(pipeline: Pipeline) -> Iterator[None]:
    """Keep a transaction open that has written."""
    with pipeline.site.database.connect() as conn, conn.transaction(force_rollback=True):
        conn.execute("CREATE TABLE unfinished (id int)")
        yield


# -- systems that do not answer ----------------------------------------------------------------------


@pytest.mark.slow
def test_plan_still_checks_other_objects_when_kafka_is_unreachable(untouched: Pipeline) -> None:
    deaf = untouched.changed(kafka={"client": {"bootstrap.servers": "127.0.0.1:1"}})
    answer = deaf.run("--json", "plan")
    assert answer.code == 6
    objects = answer.document()["objects"]
    unreachable = {one["kind"] for one in objects if one["unreachable"]}
    assert unreachable == {"topic"}
    assert "127.0.0.1:1" in next(one["why"] for one in objects if one["kind"] == "topic")


def test_unreachable_kafka_connect_is_reported_by_plan_and_apply_creates_nothing(pipeline: Pipeline) -> None:
    deaf = pipeline.changed(connect={"url": "http://127.0.0.1:1"})
    answer = deaf.run("plan")
    assert answer.code == 6
    assert "could not be read" in answer.out
    applied = deaf.run("apply", "--no-wait")
    assert applied.code == 6
    assert "connector" in applied.err
    assert deaf.plan()[f"slot {deaf.site.definition.postgres.slot}"] == "missing", "nothing was made"


def test_doctor_contacts_an_unresponsive_connect_worker_only_once(untouched: Pipeline) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent, untouched.site.admin() as conn:
        silent.settimeout(PATIENCE_SECONDS)
        definition = untouched.changed(
            connect={"url": f"http://127.0.0.1:{silent.getsockname()[1]}"}
        ).site.definition
        with ConnectClient(definition.connect, timeout=0.2) as client:
            report = doctor.examine(live_pipeline.Pipeline(conn, definition, print, lambda: client))
        silent.accept()[0].close()
        silent.settimeout(0)
        with pytest.raises(BlockingIOError):
            silent.accept()
    assert report.is_inconclusive
    [unreachable] = report.unreachable
    assert "no answer to GET /connector-plugins within 0.2 s" in unreachable


@pytest.mark.parametrize(
    ("change", "complaint"),
    [
        ("password=wrong", "password authentication failed"),
        ("port=1", "refused"),
        ("user=nobody_at_all", "nobody_at_all"),
        ("sslmode=require", "SSL"),
        ("'", "libpq cannot parse"),
    ],
)
def test_a_postgres_connection_failure_is_reported_in_one_line(
    untouched: Pipeline, change: str, complaint: str
) -> None:
    conninfo = f"{untouched.site.database.conninfo} {change}"
    answer = untouched.changed(postgres={"admin": conninfo}).run("plan")
    assert answer.code in (2, 6)
    assert complaint in answer.err
    assert answer.err.count("\n") == 1


def test_a_missing_outbox_table_is_reported_in_one_line(untouched: Pipeline) -> None:
    answer = untouched.run("audit")
    assert answer.code == 1
    assert answer.err.startswith(
        'error: PostgreSQL: relation "public.outbox" does not exist; run outboxctl plan'
    )
    assert answer.err.count("\n") == 1


# -- what can be read without changing anything ------------------------------------------------------


def test_the_sql_output_of_plan_contains_the_ddl_but_no_password_hashes(untouched: Pipeline) -> None:
    shown = untouched.run("plan", "--sql")
    assert shown.code == 3
    assert "CREATE TABLE" in shown.out
    assert "SCRAM-SHA-256" not in shown.out
    assert "\\password" in shown.out
    assert "table public.outbox_write_off: missing -> created" in untouched.run("plan").out


def test_plan_json_output_contains_the_expected_fields(untouched: Pipeline) -> None:
    document = untouched.run("--json", "plan").document()
    assert document["differences"] == len(document["objects"]) - 1
    for one in document["objects"]:
        assert {"kind", "name", "state", "changes", "statement"} <= one.keys()
    connector = json.loads(
        next(one["statement"] for one in document["objects"] if one["kind"] == "connector")
    )
    assert connector["database.password"] == "${env:OUTBOX_CDC_PASSWORD}"
    assert untouched.run("apply", "--dry-run", "--json").document() == document


def test_render_command_prints_the_connector_config_and_can_explain_its_properties(
    untouched: Pipeline,
) -> None:
    config = untouched.run("render").document()["config"]
    assert config["slot.name"] == untouched.site.definition.postgres.slot
    given = untouched.run("render", "--debezium", "3.6.3.Final", "--postgres", "16", "--explain")
    assert given.code == 0
    assert "plugin.name = pgoutput" in given.out
    assert untouched.run("render", "--debezium", "latest").code == 2


@pytest.mark.slow
def test_doctor_rates_healthy_drifted_and_broken_pipelines_correctly(pipeline: Pipeline) -> None:
    assert pipeline.run("apply", "--no-wait").code == 0
    until(
        lambda: pipeline.sql("SELECT 1 FROM pg_replication_slots WHERE slot_name = {slot} AND active") != []
    )
    with pipeline.client() as client:  # which tells of the task a moment later
        name = pipeline.site.definition.connect.connector
        until(lambda: (s := client.status(name)) and [t.state for t in s.tasks] == ["RUNNING"], "the task")
    sound = pipeline.run("--json", "doctor")
    codes = {found["code"] for found in sound.document()["findings"]}
    assert sound.code == 4
    exposed = {"role_physical_replication", "role_other_databases", "role_other_plugins"}  # server defaults
    exposed |= {"messages_public", "short_retention"}  # the broker keeps records as long as outbox.retention
    assert exposed <= codes
    assert codes - exposed <= {"no_heartbeat_sender", "wal_unbounded", "wal_sender_timeout"}

    # These differ from the definition, and two of them block `apply`, but events are still delivered.
    pipeline.sql("ALTER TABLE outbox ADD COLUMN tenant int NOT NULL")
    for code, edited in (
        ("connector_different", pipeline.changed(connect={"config": {"poll.interval.ms": 40}})),
        ("topic_blocked", pipeline.changed(kafka={"defaults": {"partitions": 3}})),
    ):
        differing = edited.run("--json", "doctor")
        assert differing.code == 4
        assert {found["code"] for found in differing.document()["findings"]} >= {code, "table_blocked"}
    assert pipeline.run("connectors", "pause").code == 0
    assert pipeline.run("doctor").code == 4
    assert pipeline.run("connectors", "resume", "--wait", "0").code == 0

    pipeline.sql("ALTER TABLE outbox ALTER COLUMN payload SET DEFAULT '{{}}'")
    pipeline.sql("DROP PUBLICATION {publication}")
    pipeline.sql("DROP TRIGGER keep_copy_rows_apart ON outbox")
    sick = pipeline.run("--json", "doctor")
    codes = {found["code"] for found in sick.document()["findings"]}
    assert sick.code == 5
    assert codes >= {"publication_missing", "default_on_nullable", "no_row_trigger"}
    for found in sick.document()["findings"]:
        assert found["cause"]
        assert found["source"]
    status = pipeline.run("--json", "status").document()
    of_status = {status["verdict"]: status} | {found["code"]: found for found in status["findings"]}
    of_doctor = {found["code"]: found for found in sick.document()["findings"]}
    for field in ("severity", "cause"):
        assert of_doctor["publication_missing"][field] == of_status["publication_missing"][field]
    for step in (
        of_doctor["publication_missing"]["next_step"],
        of_status["publication_missing"]["next_step"],
    ):
        assert [command.split()[-1] for command in step["commands"]] == ["apply", "recover"]
