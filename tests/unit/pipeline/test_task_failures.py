"""What the watch says of a failed task, from the traces of real failures (with two frames each)."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

import pytest

from outbox_connectors.definition import Capture
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.connect.answers import ConnectorStatus, TaskStatus, exceptions, with_masked_traces
from outbox_pipeline.servers.plan import APPLY
from outbox_pipeline.servers.postgres.positions import RECOVER
from outbox_pipeline.servers.postgres.shell_commands import psql
from outbox_pipeline.watch.rules.failure_causes import FailureCause, cause_of
from outbox_pipeline.watch.rules.task_failures import RESTART, FailureContext, explain
from outbox_pipeline.watch.sources.sample import WatchedNames

TRACES = Path(__file__).with_name("task_traces")
NAMES = WatchedNames(
    pipeline="shop",
    database="shop",
    slot="shop_outbox",
    publication="shop_outbox",
    table="public.outbox",
    connector="shop-outbox",
    connector_user="shop_cdc",
    kafka_servers="kafka:9092",
)
CONTEXT = FailureContext(NAMES)
SEEN = {
    "password": (FailureCause.LOGIN, APPLY),
    "nologin": (FailureCause.LOGIN, APPLY),
    "publication": (FailureCause.PUBLICATION_MISSING, APPLY),
    "publication_of_all_tables": (FailureCause.PUBLICATION_OF_ALL_TABLES, RESTART),
    "publication_of_no_table": (FailureCause.NO_TABLE_TO_PUBLISH, RESTART),
    "terminated": (FailureCause.CONNECTION_LOST, RESTART),
    "crash": (FailureCause.CONNECTION_LOST, RESTART),
    "transaction_timeout": (FailureCause.TRANSACTION_ABORTED, RESTART),
    "commit_timeout": (FailureCause.TRANSACTION_ABORTED, RESTART),
    "commit_timeout_kafka_3": (FailureCause.TRANSACTION_ABORTED, RESTART),
    "wal_level": (FailureCause.WAL_LEVEL, psql("ALTER SYSTEM SET wal_level = logical")),
    "columns": (FailureCause.COLUMN_MISSING, APPLY),
    "slot": (FailureCause.OFFSET_GONE, RECOVER),
    "slot_foreign": (FailureCause.OFFSET_GONE, RECOVER),
    "offset_text": (FailureCause.OFFSET_UNREADABLE, RECOVER),
    "broker_limit": (FailureCause.RECORD_TOO_LARGE, APPLY),
    "producer_limit": (FailureCause.REQUEST_TOO_LARGE, APPLY),
    "converter": (FailureCause.RECORD_REFUSED, APPLY),
    "placement": (FailureCause.RECORD_REFUSED, APPLY),
    "topic_collision": (FailureCause.TOPIC_CREATION, RECOVER),
    "smt": (FailureCause.COLUMN_MISSING, APPLY),
    "kafka_login": (FailureCause.KAFKA_LOGIN, RESTART),
    "pooler_rejects": (FailureCause.POOLER, None),
    "pooler_ignores": (FailureCause.POOLER, None),
    "converter_missing": (FailureCause.CLASS_MISSING, None),
    "custom_converter_missing": (FailureCause.CLASS_MISSING, None),
    "connector_missing": (FailureCause.CLASS_MISSING, None),
}


def trace_of(name: str) -> tuple[str, ...]:
    return exceptions((TRACES / f"{name}.txt").read_text())


def test_every_connector_stack_trace_fixture_has_an_expected_diagnosis() -> None:
    assert {path.stem for path in TRACES.glob("*.txt")} == set(SEEN)


@pytest.mark.parametrize("name", SEEN)
def test_real_task_stack_traces_get_the_right_cause_and_fix(name: str) -> None:
    cause, step = SEEN[name]
    found = explain(trace_of(name), CONTEXT)
    assert (found.evidence["failure"], found.next_step.commands) == (cause, (step,) if step else ()), found


def test_advice_for_a_wrong_connector_password_explains_which_one_to_change() -> None:
    assert "changed on purpose" in str(explain(trace_of("password"), CONTEXT).next_step.advice)

    of_tables = FailureContext(replace(NAMES, target=replace(NAMES.target, capture=Capture.TABLES)))
    assert "database.password match" in str(explain(trace_of("password"), of_tables).next_step.advice)


def test_fix_for_a_wrong_connector_password_explains_the_prompt_if_outbox_yaml_is_absent() -> None:
    step = explain(trace_of("password"), FailureContext(replace(NAMES, sets_password=False))).next_step
    addressed = replace(NAMES.target, options=("--connector", "shop-outbox")).address(step)
    assert str(addressed.advice).startswith("at the prompt, enter the password")
    assert "adopt" in addressed.command_lines[-1]


def test_a_task_failure_over_a_missing_column_is_traced_to_the_publication() -> None:
    found = explain(trace_of("columns"), FailureContext(NAMES, column_list=True))
    assert found.summary.startswith("publication shop_outbox has a column list that omits columns")
    repair, then = found.next_step.command_lines
    assert re.search("shop_outbox DROP TABLE public.outbox; .* shop_outbox ADD TABLE public.outbox;", repair)
    assert then == str(RECOVER)


def test_a_localized_postgres_login_error_is_recognized() -> None:
    said = [*trace_of("password")[:-1], "org.postgresql.util.PSQLException: FATAL: Passwort für »cdc« falsch"]
    assert cause_of(said) is FailureCause.LOGIN


@pytest.mark.parametrize(
    ("trace", "cause"),
    [
        (["java.lang.IllegalStateException: something new"], FailureCause.UNKNOWN),
        ([], FailureCause.UNKNOWN),
        (["java.lang.NullPointerException"], FailureCause.UNKNOWN),
        (["java.lang.OutOfMemoryError: Java heap space"], FailureCause.OUT_OF_MEMORY),
        (
            [
                "org.apache.kafka.connect.errors.ConnectException: An exception occurred",
                "org.postgresql.util.PSQLException: Connection to db:5432 refused. Check that the hostname",
                "java.net.ConnectException: Connection refused",
            ],
            FailureCause.DATABASE_OUT_OF_REACH,
        ),
        (
            [
                "org.apache.kafka.connect.errors.ConnectException: Unrecoverable exception from producer",
                "org.apache.kafka.common.errors.TimeoutException: Topic a not present in metadata.",
            ],
            FailureCause.TOPIC_MISSING,
        ),
        (
            ["org.apache.kafka.common.errors.TimeoutException: Expiring 3 record(s) for a-0:120001 ms"],
            FailureCause.UNKNOWN,
        ),
        (
            [
                "org.apache.kafka.connect.errors.ConnectException: Failed to flush offsets and/or records",
                "org.apache.kafka.common.errors.TransactionalIdAuthorizationException: authorization failed",
            ],
            FailureCause.TRANSACTION_RIGHT,
        ),
    ],
)
def test_connector_task_failures_are_classified_from_their_java_exceptions(
    trace: list[str], cause: FailureCause
) -> None:
    assert cause_of(trace) is cause


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        ("FATAL: the database system is shutting down", FailureCause.SHUTDOWN),
        ("FATAL: the database system is starting up", FailureCause.SHUTDOWN),
        ("FATAL: terminating connection due to administrator command", FailureCause.SHUTDOWN),
        ("FATAL: terminating connection due to idle-in-transaction timeout", FailureCause.CONNECTION_LOST),
        ("Database connection failed when writing to copy", FailureCause.CONNECTION_LOST),
        ("FATAL: sorry, too many clients already", FailureCause.TOO_MANY_CONNECTIONS),
        ("ERROR: logical decoding requires wal_level >= logical", FailureCause.WAL_LEVEL),
        ('ERROR: publication "p" is defined as FOR ALL TABLES', FailureCause.PUBLICATION_OF_ALL_TABLES),
        ('ERROR: could not access file "decoderbufs": No such file', FailureCause.PLUGIN_MISSING),
        ('ERROR: library "decoderbufs" may not be used as an output plugin', FailureCause.PLUGIN_MISSING),
        ("ERROR: all replication slots are in use", FailureCause.NO_FREE_SLOT),
        ("The server does not support SSL.", FailureCause.TLS),
        ('ERROR: syntax error at or near "IDENTIFY_SYSTEM"', FailureCause.POOLER),
        ('ERROR: syntax error at or near "START_REPLICATION"', FailureCause.POOLER),
        ("FEHLER: Syntaxfehler bei »CREATE_REPLICATION_SLOT«", FailureCause.POOLER),
        ("FATAL: RDS Proxy currently doesn't support streaming replication mode.", FailureCause.POOLER),
        ('ERROR: syntax error at or near "UPDTAE"', FailureCause.UNKNOWN),
        ('FATAL: password authentication failed for user "cdc"', FailureCause.LOGIN),
        ('FATAL: no pg_hba.conf entry for host "10.0.0.1", user "cdc"', FailureCause.LOGIN),
        ('FATAL: database "shop" does not exist', FailureCause.LOGIN),
        ("FATAL: could not write init file: No space left on device", FailureCause.UNKNOWN),
    ],
)
def test_task_failures_are_classified_by_postgres_message_instead_of_severity(
    error: str, cause: FailureCause
) -> None:
    wrapper = "io.debezium.DebeziumException: Couldn't obtain encoding for database shop"
    assert cause_of([wrapper, f"org.postgresql.util.PSQLException: {error}"]) is cause


@pytest.mark.parametrize("capture", Capture)
@pytest.mark.parametrize(
    ("trace", "advice"),
    [
        (["java.lang.OutOfMemoryError: Java heap space"], "HEAP_OPTS for Debezium's image"),
        (["a.TimeoutException: Topic a not present in metadata after 60000 ms."], "advertised.listeners"),
        (['a.PSQLException: FATAL: no pg_hba.conf entry for host "10.0.0.1"'], "pg_hba.conf"),
        (["java.net.ConnectException: Connection refused"], "database.hostname"),
        (
            [
                "a.ConnectException: Tolerance exceeded in error handler",
                "java.net.ConnectException: Connection refused",
            ],
            "can reach that server",
        ),
    ],
)
def test_task_failure_advice_mentions_the_relevant_setting(
    capture: Capture, trace: list[str], advice: str
) -> None:
    names = replace(NAMES, target=replace(NAMES.target, capture=capture))
    assert advice in str(explain(trace, FailureContext(names)).next_step.advice)


@pytest.mark.parametrize("capture", Capture)
def test_no_command_is_suggested_for_an_unknown_task_failure(capture: Capture) -> None:
    names = replace(NAMES, target=replace(NAMES.target, capture=capture))
    step = explain(["java.lang.IllegalStateException: something new"], FailureContext(names)).next_step
    assert "does not recognize" in str(step.advice)
    assert not step.command_lines


def test_recover_is_suggested_for_a_record_above_the_default_size_limit() -> None:
    said = (
        "org.apache.kafka.common.errors.RecordTooLargeException: The message is 2000264 bytes when "
        "serialized which is larger than 1048576, which is the value of the max.request.size configuration."
    )
    assert explain([said], CONTEXT).next_step.commands == (RECOVER,)


def test_topic_authorization_failure_suggests_a_kafka_acls_command() -> None:
    said = (
        "org.apache.kafka.common.errors.TopicAuthorizationException: Not authorized to access topics: [a b]"
    )
    step = explain([said], CONTEXT).next_step.command_line
    assert step.startswith("kafka-acls.sh --bootstrap-server kafka:9092 --add --allow-principal")
    assert f"--operation Write --operation Describe --operation Create --topic 'a b' && {RESTART}" in step
    assert "${CONNECT_USER:?" in step


def test_fix_for_a_failed_task_suggests_plan_if_outboxctl_did_not_create_the_connector() -> None:
    context = FailureContext(NAMES, foreign=True)
    assert explain(trace_of("converter"), context).next_step.commands == (outboxctl("plan"),)
    assert explain(trace_of("slot"), context).next_step.commands == (RECOVER,)


def test_fix_for_a_failed_kafka_login_suggests_apply_if_the_connector_has_its_own_login() -> None:
    context = FailureContext(NAMES, config={"producer.override.sasl.mechanism": "PLAIN"})
    assert explain(trace_of("kafka_login"), context).next_step.commands == (APPLY,)


def test_suggested_fix_prompts_for_a_password_missing_from_the_definition() -> None:
    context = FailureContext(replace(NAMES, sets_password=False))
    step = explain(trace_of("password"), context).next_step.command_line
    assert "-c '\\password shop_cdc' && outboxctl apply" in step


def test_suggested_acl_covers_the_pipeline_topics_when_the_error_lists_none() -> None:
    said = "org.apache.kafka.common.errors.TopicAuthorizationException: Topic authorization failed."
    names = replace(NAMES, topics=("shop.event.order", "shop.event.invoice"))
    found = explain([said], FailureContext(names))
    assert found.summary.endswith("one of the topics shop.event.order, shop.event.invoice")
    assert "--topic shop.event.order --topic shop.event.invoice && " in str(found.next_step)


def test_stack_trace_messages_are_masked_when_the_connector_config_is_unknown() -> None:
    trace = "a.ConnectException: tiger\ntiger\n\tat a.B.c\nCaused by: java.lang.OutOfMemoryError: tiger"
    failed = ConnectorStatus("shop", "FAILED", "", (TaskStatus(0, "FAILED", "", trace),), trace="tiger")
    masked = with_masked_traces(failed, None)
    assert "tiger" not in masked.trace + masked.tasks[0].trace
    assert cause_of(masked.tasks[0].exceptions) is FailureCause.OUT_OF_MEMORY


@pytest.mark.parametrize("password", ["replication", "postgres", "debezium", "publication", "connection"])
def test_masking_a_common_word_password_does_not_break_failure_diagnosis(password: str) -> None:
    config = {"database.password": password}
    traces = [path.read_text("utf-8") for path in Path(__file__).with_name("task_traces").iterdir()]
    traces.append('a.PSQLException: ERROR: cannot use replication slot "shop" for logical decoding')
    for trace in traces:
        failed = ConnectorStatus("shop", "FAILED", "", (), trace=f"{trace}\nCaused by: a.B: '{password}'")
        masked = with_masked_traces(failed, config)
        assert cause_of(masked.exceptions) is cause_of(failed.exceptions)
        assert masked.trace_line == "B: '***'"
