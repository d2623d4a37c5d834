"""The definition file: what is read, and the one line that anything wrong gets."""

from __future__ import annotations

import re
from datetime import timedelta
from pathlib import Path

import pytest

from outbox_connectors.definition import ConnectorSsl, Definition, Partitioning, Payload, TableName
from outbox_connectors.definition_file.loading import MAX_FILE_BYTES, load, loads
from outbox_connectors.errors import DefinitionError, ExitCode
from unit.connectors.definitions import FULL, MINIMAL, definition

ROOT = Path(__file__).parents[3]
SECRET = "hunter2-and-more"


def failure(text: str, **environ: str) -> DefinitionError:
    with pytest.raises(DefinitionError) as caught:
        loads(text, source="outbox.yaml", environ=environ)
    message = str(caught.value)
    assert "\n" not in message
    assert SECRET not in message
    assert caught.value.exit_code is ExitCode.USAGE
    return caught.value


def test_exactly_once_mode_is_rejected_when_outbox_rows_are_not_kept() -> None:
    refused = failure(MINIMAL + "outbox: {rows: deleted}\nconnect: {exactly_once: true}\n")
    assert "outbox.rows: kept" in refused.remedy


def test_bundled_definition_loads_without_environment_variables() -> None:
    found = load(ROOT / "connectors/outbox.yaml", {})
    assert (found.pipeline, found.postgres.connector.host, found.postgres.connector.port) == (
        "shop",
        "postgres",
        5432,
    )
    assert found.kafka.client == {"bootstrap.servers": "kafka:9092"}
    assert found.connect.url == "http://connect:8083"
    assert found.outbox.writers == ("shop_app",)
    assert found.watch.groups == ("billing",)


@pytest.mark.parametrize(
    ("admin", "is_refused"),
    [
        (f"password={SECRET} dbname=shop_copy", True),
        ("dbname = 'shop copy'", True),
        (f"postgresql://u:{SECRET}@db:5432/shop_copy?sslmode=require", True),
        ("postgres:///shop?dbname=shop_copy", True),
        ("dbname='shop' password='x dbname=other'", False),
        ("postgresql://db/sh%6Fp", False),
        ("postgresql://db/postgres", False),
        ("postgresql://db", False),
    ],
)
def test_admin_connection_string_for_a_different_database_is_rejected(admin: str, is_refused: bool) -> None:
    text = (ROOT / "connectors/outbox.yaml").read_text()
    if is_refused:
        assert "specifies a different database" in failure(text, OUTBOX_PG_ADMIN=admin).problem
    else:
        assert (
            loads(text, source="outbox.yaml", environ={"OUTBOX_PG_ADMIN": admin}).postgres.database == "shop"
        )


def test_bundled_definition_takes_connection_settings_from_the_environment() -> None:
    environ = {
        "OUTBOX_CDC_HOST": "127.0.0.1",
        "OUTBOX_CDC_PORT": "15432",
        "OUTBOX_CDC_PASSWORD": SECRET,
        "OUTBOX_KAFKA_BOOTSTRAP": "127.0.0.1:19092",
        "OUTBOX_CONNECT_URL": "http://127.0.0.1:18083/",
    }
    found = load(ROOT / "connectors/outbox.yaml", environ)
    login = found.postgres.connector
    assert (login.host, login.port, login.role_password.value) == ("127.0.0.1", 15432, SECRET)
    assert login.password == "${env:OUTBOX_CDC_PASSWORD}"
    assert found.connect.url == "http://127.0.0.1:18083"
    assert SECRET not in repr(found)


def test_a_minimal_definition_gets_the_expected_defaults() -> None:
    found = definition()
    assert found.connect.topic_prefix == "shop"
    assert (found.postgres.slot, found.postgres.publication) == ("shop_outbox", "shop_outbox")
    assert found.connect.connector == "shop-outbox"
    assert found.postgres.failover
    assert found.outbox.table == TableName("public", "outbox")
    assert (found.outbox.payload, found.outbox.partition) == (Payload.JSONB, Partitioning.NONE)
    assert found.outbox.retention == timedelta(days=7)
    assert (found.kafka.defaults.partitions, found.kafka.defaults.replication_factor) == (6, None)
    assert found.kafka.topic_of("order") == "outbox.event.order"
    assert found.watch.heartbeat_interval == timedelta(seconds=10)
    assert (found.watch.warn_left, found.watch.critical_left) == (timedelta(hours=4), timedelta(hours=1))
    assert found.watch.disk.free_from == "unknown"


def test_a_definition_with_every_key_is_parsed_correctly() -> None:
    found = loads(FULL, source="outbox.yaml", environ={})
    assert found.connect.topic_prefix == "p"
    assert found.postgres.admin.value == "host=db user=postgres"
    assert found.postgres.connector.ssl == ConnectorSsl(sslrootcert="/ca.pem")
    assert not found.postgres.failover
    assert found.outbox.table == TableName("sales", "events")
    assert found.outbox.retention == timedelta(minutes=90)
    assert found.kafka.client["enable.ssl.certificate.verification"] == "true"
    order, payment = found.kafka.aggregates["order"], found.kafka.aggregates["payment"]
    assert (order.name, order.partitions, order.config) == (
        "ev.order.v1",
        12,
        {"retention.ms": "1000", "cleanup.policy": "compact"},
    )
    assert (payment.name, payment.partitions, payment.replication_factor) == ("ev.payment.v1", 3, 3)
    assert found.connect.auth.password.value == "1"
    assert found.connect.config == {"poll.interval.ms": "50"}
    assert found.watch.heartbeat_interval is None
    assert found.watch.disk.size == 2**30


def changed(old: str, new: str) -> str:
    assert old in MINIMAL
    return MINIMAL.replace(old, new, 1)


@pytest.mark.usefixtures("collected_garbage")
@pytest.mark.parametrize(
    ("text", "line", "problem"),
    [
        ("", None, "is empty; remove it and run outboxctl init NAME"),
        ("# only a comment\n", None, "is empty"),
        ("just words", 1, "must be a mapping"),
        ("- a\n- b\n", 1, "must be a mapping"),
        (changed("  connector:", "  connector"), 4, "broken YAML"),
        ("pipeline: 'shop\n", 2, "broken YAML"),
        ("pipeline: shop\n\tpostgres: x\n", 2, "tab"),
        ("a: {b: ${X}}\n", 1, "put quotes around any ${...} variable"),
        ("a: @x\n", 1, "put the value in quotes"),
        ("a: *x\n", 1, "put it in quotes"),
        ("a: !x y\n", 1, "put it in quotes"),
        ("a: &x [*x]\n", 1, "refers to a value that contains it"),
        ("? [a]\n: b\n", 1, "a key must be a single word"),
        ('"a\\nb": c\n', 1, "a key must be a single word"),
        (MINIMAL + "---\na: b\n", 10, "one pipeline per file"),
        ("a: \x01\n", 1, "a character that YAML does not allow"),
        ("a: " + "[" * 2000 + "\n", None, "nested too deeply"),
        (MINIMAL + "pipeline: other\n", 10, "pipeline is given twice, first on line 1; remove one"),
        (MINIMAL + "outbx: {}\n", 10, "unknown key outbx; did you mean outbox?"),
        (MINIMAL + "slot: x\n", 10, "unknown key slot; expected one of: connect, kafka"),
        (
            changed("    user:", "    usr: x\n    user:"),
            6,
            "unknown key postgres.connector.usr; did you mean user?",
        ),
        (changed("pipeline: shop\n", ""), 1, "pipeline is missing"),
        (changed("pipeline: shop", "pipeline:"), 1, "pipeline is missing"),
        (changed("pipeline: shop", "pipeline: ''"), 1, "pipeline is empty"),
        (changed("pipeline: shop", "pipeline: My-Shop"), 1, "lower-case letters, digits and underscores"),
        (changed("pipeline: shop", "pipeline: 7"), 1, "YAML parses it as a number; put it in quotes"),
        (changed("pipeline: shop", "pipeline: yes"), 1, "YAML parses it as true or false"),
        (changed("pipeline: shop", "pipeline: [shop]"), 1, "must be a single value, not a list"),
        (changed("    host: db\n", ""), 4, "postgres.connector.host is missing"),
        (changed("host: db", "host: ${NONE}"), 4, "variable NONE is not set; export it, set a default"),
        (changed("host: db", "host: ${}"), 4, "'${' does not start a valid variable"),
        (changed("host: db", "host: db\n    port: http"), 5, "use a whole number"),
        (changed("host: db", "host: db\n    port: 70000"), 5, "1 to 65535"),
        (changed("host: db", "host: db\n    sslmode: verify"), 5, "did you mean verify-ca?"),
        (changed("${env:CDC}", SECRET), 7, "let Connect resolve it: ${env:VARIABLE}"),
        (changed("    password: ${env:CDC}\n", ""), 4, "postgres.connector.password is missing"),
        (changed("postgres:\n", "postgres:\n  slot: Shop\n"), 3, "postgres.slot is not usable: 'Shop'"),
        (changed("postgres:\n", f"postgres:\n  publication: {'p' * 64}\n"), 3, "at most 63 bytes"),
        (changed("postgres:\n", "postgres:\n  failover: maybe\n"), 3, "use true or false"),
        (changed("postgres:\n", "postgres: text\nx:\n"), 1, None),
        (MINIMAL + "outbox: {retention: 7}\n", 10, "use a duration such as 30s, 4h, 7 days"),
        (MINIMAL + "outbox: {retention: 0 days}\n", 10, "must be longer than 0"),
        (MINIMAL + "outbox: {table: a.b.c}\n", 10, "specify schema.table"),
        (MINIMAL + "outbox: {table: 'a,b'}\n", 10, "specify schema.table"),
        (MINIMAL + "outbox: {payload: xml}\n", 10, "one of jsonb, bytea"),
        (MINIMAL + "outbox: {partition: weekly}\n", 10, "one of none, daily"),
        (MINIMAL + "outbox: {writers: shop_app}\n", 10, "must be a list, not text; use [a, b]"),
        (MINIMAL + "outbox: {writers: [[a]]}\n", 10, "holds a list"),
        (MINIMAL + "outbox: {writers: ['']}\n", 10, "has an empty entry"),
        (MINIMAL + "  topic: events\n", 10, "it must contain {aggregate_type}"),
        (MINIMAL + "  topic: a b {aggregate_type}\n", 10, "besides the placeholder"),
        (MINIMAL + f"  topic: {'x' * 60}{{aggregate_type}}\n", 10, "at most 49 characters"),
        (MINIMAL + "  defaults: {partitions: 0}\n", 10, "1 to 10000"),
        (MINIMAL + "  defaults: {config: {max.message.bytes: 1e6}}\n", 10, "is not a whole number"),
        (MINIMAL + "  aggregates: {order: {config: {max.message.bytes: 2MB}}}\n", 10, "specify it in bytes"),
        (changed('"kafka:9092"', "h, batch.size: 1e6"), 9, "kafka.client.batch.size is not a whole number"),
        (changed('"kafka:9092"', "h, message.max.bytes: 2000000.0"), 9, "is not a whole number"),
        (MINIMAL + "  aggregates: [order]\n", 10, "must be a mapping, not a list"),
        (MINIMAL + "  aggregates: {order: 12}\n", 10, "must be a mapping, not a number"),
        (MINIMAL + "  aggregates: {an order: {}}\n", 10, "not usable as an aggregate type"),
        (MINIMAL + "  aggregates: {a.b: {}, a_b: {}}\n", 10, "Kafka cannot tell apart"),
        (MINIMAL + "  aggregates: {order: {partition: 1}}\n", 10, "did you mean partitions?"),
        (changed('{bootstrap.servers: "kafka:9092"}', "{}"), 9, "has no bootstrap.servers"),
        (changed('"kafka:9092"', "[a, b]"), 9, "must be a single value, not a list"),
        (MINIMAL + "connect: {url: connect}\n", 10, "use a URL such as http://host:8083"),
        (MINIMAL + "connect: {url: 'http://u:" + SECRET + "@h'}\n", 10, "move them to connect.auth"),
        (MINIMAL + "connect: {auth: {user: u}}\n", 10, "set both user and password"),
        (MINIMAL + "connect: {auth: {user: u, password: p, bearer: b}}\n", 10, "keep one"),
        (MINIMAL + "connect: {auth: {key_file: k}}\n", 10, "set cert_file too"),
        (MINIMAL + "connect: {config: {a: }}\n", 10, "use '' for an empty value"),
        (MINIMAL + "connect: {config: {database.password: " + SECRET + "}}\n", 10, "let Connect resolve it"),
        (MINIMAL + "watch: {heartbeat_interval: 10}\n", 10, "or off"),
        (MINIMAL + "watch: {heartbeat_interval: 1ms}\n", 10, "1s to 1h, or off"),
        (MINIMAL + "watch: {warn: {seconds_left: 1m}}\n", 10, "make it shorter"),
        (MINIMAL + "watch: {disk: {size: half}}\n", 10, "a size like 200GB"),
        (MINIMAL + "watch: {disk: {free_from: 200GB}}\n", 10, "watch.disk.size"),
    ],
)
def test_an_invalid_definition_gives_a_one_line_error_with_its_location(
    text: str, line: int | None, problem: str | None
) -> None:
    message = str(failure(text))
    if problem is not None:
        assert problem in message
        assert message.startswith(f"outbox.yaml:{line}: " if line else "outbox.yaml: ")


def test_definition_errors_never_show_environment_variable_values() -> None:
    for text in (
        changed("${env:CDC}", "${PW}"),
        changed("host: db", "host: db\n    port: ${PW}"),
        changed("pipeline: shop", "pipeline: ${PW}"),
        MINIMAL + "outbox: {retention: '${PW}'}\n",
        MINIMAL + "connect: {url: '${PW}'}\n",
        MINIMAL + "connect: {url: 'http://u:${PW}@h'}\n",
        MINIMAL + "outbox: {writers: ['${PW}${PW}${PW}${PW}']}\n",
        MINIMAL + "watch: {heartbeat_interval: '${PW}'}\n",
        MINIMAL + "watch: {disk: {free_from: '${PW}'}}\n",
    ):
        failure(text, PW=SECRET + "-long-enough-to-be-refused-anywhere")


def test_environment_variable_values_in_outbox_yaml_are_not_parsed_as_yaml() -> None:
    found = definition("outbox: {writers: ['${ROLE}']}\n", {"ROLE": "[a, b]: {c}\n"})
    assert found.outbox.writers == ("[a, b]: {c}\n",)


def test_numeric_settings_in_outbox_yaml_may_come_from_environment_variables() -> None:
    text = changed("host: db", "host: ${HOST}\n    port: ${PORT:-5432}")
    found = loads(text, source="x", environ={"HOST": "10", "PORT": "6543"})
    assert (found.postgres.connector.host, found.postgres.connector.port) == ("10", 6543)


def test_outbox_yaml_supports_yaml_anchors_and_merge_keys() -> None:
    found = definition(
        "  defaults: &topic {partitions: 3}\n  aggregates:\n    order: {<<: *topic, replication_factor: 2}\n"
    )
    order = found.kafka.aggregates["order"]
    assert (order.partitions, order.replication_factor) == (3, 2)


def test_a_yaml_alias_bomb_does_not_hang_the_loader() -> None:
    bomb = "a0: &a0 [x]\n" + "".join(f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 9)}]\n" for n in range(1, 40))
    assert "unknown key a0" in str(failure(bomb))


def test_outbox_yaml_needs_no_connector_password_if_a_client_certificate_is_set() -> None:
    text = changed("    password: ${env:CDC}\n", "    ssl: {sslcert: /c.pem, sslkey: /k.pem}\n")
    assert loads(text, source="x", environ={}).postgres.connector.password == ""


@pytest.mark.parametrize(
    ("name", "content", "problem"),
    [
        (
            "missing.yaml",
            None,
            "no such file; run outboxctl init PIPELINE, or specify another file with -f FILE or $OUTBOX_FILE",
        ),
        (".", None, "is a directory"),
        ("bad\0name", None, "cannot be read"),
        ("latin.yaml", b"pipeline: shop\n# gr\xfc\xdfe\n", ":2: is not UTF-8 text; save it as UTF-8"),
        ("huge.yaml", b"#" * (MAX_FILE_BYTES + 1), "is larger than 1,000,000 bytes"),
    ],
)
def test_an_unreadable_definition_file_gives_a_one_line_error(
    tmp_path: Path, name: str, content: bytes | None, problem: str
) -> None:
    path = tmp_path / name
    if content is not None:
        path.write_bytes(content)
    with pytest.raises(DefinitionError) as caught:
        load(path, {})
    assert problem in str(caught.value)
    assert "\n" not in str(caught.value)


def test_a_definition_file_with_a_byte_order_mark_is_accepted(tmp_path: Path) -> None:
    path = tmp_path / "outbox.yaml"
    path.write_text(MINIMAL, encoding="utf-8-sig")
    assert isinstance(load(path, {}), Definition)


def test_error_for_a_misspelled_key_includes_the_file_and_line() -> None:
    assert re.match(r"outbox\.yaml:\d+: ", str(failure(changed("host: db", "hots: db"))))
