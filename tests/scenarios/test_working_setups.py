"""`status`, `doctor` and `plan` on the set-ups that README and guides build, while these deliver.

Each command runs as the owner and as the monitoring role, with and without a definition. Nothing may be
critical, and a warning is accepted only if a query of this module shows that it is true.
"""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, LiteralString

import pytest
from psycopg import sql

from fixtures.existing_outbox import DEBEZIUM_DEFAULT, ExistingOutbox, StockSetup
from fixtures.stack import Stack
from outbox_connectors.errors import ExitCode
from outbox_pipeline.adopt import description
from support.free_port import free_port
from support.harness import PROGRAM
from support.pages import ROOT
from support.served_watch import served_watch
from support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_roles", "quick_apply")]

EXAMPLES = ROOT / "connectors" / "examples"
WEAKENS_SECURITY = re.compile(r"GRANT \W*postgres|(ALTER ROLE|OWNER TO) \W*\w+_watch|sslmode=disable")
# For each warning that a working set-up may get, a condition that proves it. `config` is the connector's.
PROOFS: dict[str, LiteralString] = {
    "wal_unbounded": "current_setting('max_slot_wal_keep_size') = '-1'",
    "idle_transactions": "current_setting('idle_in_transaction_session_timeout') = '0'",
    "slots_nearly_full": "(SELECT count(*) FROM pg_replication_slots) "
    "> current_setting('max_replication_slots')::int / 2",
    "no_spare_senders": "(SELECT count(*) FROM pg_stat_replication) "
    "> current_setting('max_wal_senders')::int / 2",
    "messages_public": "EXISTS (SELECT FROM pg_proc WHERE proname = 'pg_logical_emit_message' "
    "AND has_function_privilege('public', oid, 'EXECUTE'))",
    "role_physical_replication": "EXISTS (SELECT FROM pg_hba_file_rules "
    "WHERE 'replication' = ANY (database))",
    "role_other_databases": "has_database_privilege(config->>'database.user', 'postgres', 'CONNECT')",
    "role_other_plugins": "current_setting('output_plugin_libraries') ~ 'test_decoding'",
    "role_other_rights": "has_table_privilege(config->>'database.user', 'inventory', 'SELECT')",
    "role_warning": "(SELECT rolsuper FROM pg_roles WHERE rolname = config->>'database.user')",
    "literal_secret": "NOT starts_with(config->>'database.password', '$')",
    "publication_autocreate": "EXISTS (SELECT FROM pg_publication WHERE puballtables)",
    "expand_json": "config->>'transforms.outbox.table.expand.json.payload' = 'true'",
    "conversion_failures": "NOT config ? 'event.converting.failure.handling.mode'",
    # Kafka's default retention is the same seven days as that of the outbox.
    "short_retention": "config ? 'topic.prefix' AND NOT config ? 'topic.creation.default.retention.ms'",
    "table_different": "NOT EXISTS (SELECT FROM pg_trigger WHERE tgname = 'keep_copy_rows_apart')",
    "heartbeat_loss": "(config->>'heartbeat.interval.ms')::int > 0",
    "no_heartbeat": "config ? 'slot.name' AND NOT config ? 'heartbeat.action.query' "
    "AND config::text !~ '_heartbeat'",
    "no_heartbeat_sender": "config ? 'slot.name' "
    "AND NOT EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database() "
    "AND application_name = 'outboxctl watch')",
}
MESSAGES = StockSetup(
    "CREATE TABLE orders (id int PRIMARY KEY)",
    """SELECT id FROM gen_random_uuid() AS id, pg_logical_emit_message(true, 'outbox', json_build_object(
       'id', id, 'aggregatetype', 'order', 'aggregateid', %s::text, 'payload', '{}')::text)""",
    {
        "table.exclude.list": ".*",
        "snapshot.mode": "no_data",
        "transforms": "decode,outbox",
        "transforms.decode.type": (
            "io.debezium.connector.postgresql.transforms.DecodeLogicalDecodingMessageContent"
        ),
    },
)


@dataclass(frozen=True, slots=True)
class Installation:
    """A database with a monitoring role, in which a test builds its set-up."""

    existing: ExistingOutbox
    monitoring_role: str

    @contextmanager
    def as_monitoring_role(self) -> Iterator[None]:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PGUSER", self.monitoring_role)
            patch.setenv("PGPASSWORD", "only watches")
            yield

    def init(self) -> None:
        """Write the definition of the quick start, with the monitoring role."""
        self.existing.run("init", self.existing.name)
        self.existing.edit(f"database: {self.existing.name}", f"database: {self.existing.database.name}")
        self.existing.edit("roles: []", f"roles: [{self.monitoring_role}]")

    def ask(self, *arguments: str) -> dict[str, Any]:
        """Return a command's document. A busy machine may miss a sample's time limit, which is no verdict."""

        def answered() -> dict[str, Any] | None:
            answer = self.existing.run("--json", *arguments, exits=None)
            assert not WEAKENS_SECURITY.search(answer.out)
            return None if "no answer within" in answer.out else answer.document()

        document = until(answered, "a sample of every server")
        assert document is not None
        assert "error" not in document
        return document

    def assert_true_warnings(self, connector: str, *selection: str) -> None:
        """Run `status` and `doctor`, and prove each of their warnings."""
        status = self.ask(*selection, "status", "--interval", "0.2", "--wait", "0")
        doctor = self.ask(*selection, "doctor")
        assert not doctor["unreachable"]

        config = json.dumps(self.existing.client.stored_config(connector) or {})
        for finding in ({**status, "code": status["verdict"]}, *status["findings"], *doctor["findings"]):
            if finding["severity"] == "ok":
                continue
            proof = PROOFS.get(finding["code"], "false")
            assert finding["severity"] == "warning", finding
            query = sql.SQL("SELECT {} FROM CAST(%s AS jsonb) AS config").format(sql.SQL(proof))
            with self.existing.database.connect() as conn:
                assert conn.execute(query, (config,)).fetchone() == (True,), finding

    def assert_no_false_alarm(self, connector: str, *, with_definition: bool) -> None:
        """Check the commands with and without the definition, as the owner and as the monitoring role."""

        def check() -> None:
            if with_definition:
                self.existing.run("plan")
                self.assert_true_warnings(connector)
            if connector in self.existing.client.names():
                self.assert_true_warnings(connector, "--connector", connector)

        check()
        with self.as_monitoring_role():
            check()


@pytest.fixture
def installation(
    existing: ExistingOutbox,
    own_roles: Callable[[Stack, str], None],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> Installation:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("PGDATABASE", existing.database.name)
    role = f"{existing.name}_watch"
    own_roles(existing.database.server, role)
    own_roles(existing.database.server, f"{existing.name}_cdc")

    create = sql.SQL("CREATE ROLE {} LOGIN PASSWORD 'only watches' IN ROLE pg_monitor")
    with existing.database.connect() as conn:
        conn.execute(create.format(sql.Identifier(role)))
    return Installation(existing, role)


@contextmanager
def without_kafkas_address(*, guessed_port: int) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("OUTBOX_KAFKA_BOOTSTRAP")
        patch.setattr(description, "KAFKA_PORT", guessed_port)
        yield


def test_a_connector_created_by_apply_causes_no_false_alarm(installation: Installation) -> None:
    existing = installation.existing
    installation.init()
    existing.run("apply")
    existing.run("send", "order", "1", "Placed", "{}")
    connector = f"{existing.name}-outbox"
    installation.assert_no_false_alarm(connector, with_definition=True)

    stack, selection = existing.database.server, ("--connector", connector)
    with without_kafkas_address(guessed_port=int(stack.kafka.rpartition(":")[2])):
        assert installation.ask(*selection, "status", "--wait", "0")["topics"]
    with without_kafkas_address(guessed_port=int(stack.environ["PGPORT"])):  # it is open, but no broker
        installation.assert_true_warnings(connector, *selection)
    with without_kafkas_address(guessed_port=free_port()):
        assert "OUTBOX_KAFKA_BOOTSTRAP" in existing.run(*selection, "audit", exits=ExitCode.UNREACHABLE).err
        with served_watch(Path.cwd(), of=("--url", stack.connect_url)) as watch:
            name = description.pipeline_name(connector)
            until(lambda: watch.verdicts().get(name) == "unverified", "the verdict of the watch")


def test_a_working_relay_causes_no_false_alarm(installation: Installation) -> None:
    existing = installation.existing
    installation.init()
    existing.run("relay", "--init")
    existing.run("send", "order", "1", "Placed", "{}")
    with running_relay():
        until(lambda: existing.sql("SELECT FROM outbox_history"), "a published event")
        installation.assert_no_false_alarm(f"{existing.name}-outbox", with_definition=True)

        existing.edit("order: {}", "invoice: {}\n    order: {}")
        assert "outboxctl relay --init" in existing.run("plan", exits=ExitCode.DIFFERENT).out
        steps = {finding["code"]: finding["next_step"] for finding in installation.ask("doctor")["findings"]}
        (command,) = steps["topic_missing"]["commands"]
        existing.run(*command.split()[1:])
        existing.run("plan")


@contextmanager
def running_relay() -> Iterator[None]:
    with subprocess.Popen([PROGRAM, "relay"]) as relay:
        try:
            yield
        finally:
            relay.terminate()


def test_an_adopted_outbox_causes_no_false_alarm(installation: Installation) -> None:
    existing = installation.existing
    existing.start(DEBEZIUM_DEFAULT)
    installation.assert_no_false_alarm(existing.name, with_definition=False)

    existing.adopt()
    existing.edit("\nwatch:\n", f"\nwatch:\n  roles: [{installation.monitoring_role}]\n")
    existing.run("apply")
    installation.assert_no_false_alarm(existing.name, with_definition=True)


def start_example(existing: ExistingOutbox, file: str) -> None:
    """Register one of the example connectors, under this test's names, and wait for its first record."""
    environ, role = existing.database.server.environ, f"{existing.name}_cdc"
    create = sql.SQL("CREATE ROLE {} LOGIN REPLICATION PASSWORD {}")
    with existing.database.connect() as conn:
        conn.execute(create.format(sql.Identifier(role), environ["OUTBOX_CDC_PASSWORD"]))
        conn.execute((EXAMPLES / "tables.sql").read_text("utf-8").replace("shop_cdc", role).encode())

    example = json.loads((EXAMPLES / file).read_text("utf-8"))
    config = {
        key: re.sub(f"^{example['name']}", existing.name, text) for key, text in example["config"].items()
    }
    config |= {
        "database.hostname": environ["PGHOST"],
        "database.port": environ["PGPORT"],
        "database.dbname": existing.database.name,
        "database.user": role,
        "publication.name": example["name"],
    }
    existing.client.put_config(existing.name, config)
    until(lambda: existing.client.offsets(existing.name), "a stored offset")
    until(
        lambda: existing.sql(
            "SELECT FROM pg_replication_slots WHERE active AND slot_name = %s", existing.name
        ),
        "streaming",
    )


@pytest.mark.parametrize("file", ["event-router.json", "inventory.json"])
def test_the_example_connectors_cause_no_false_alarm(installation: Installation, file: str) -> None:
    existing = installation.existing
    start_example(existing, file)
    installation.assert_no_false_alarm(existing.name, with_definition=False)
    with without_kafkas_address(guessed_port=free_port()):
        installation.assert_true_warnings(existing.name, "--connector", existing.name)


def test_an_outbox_using_logical_decoding_messages_causes_no_false_alarm(installation: Installation) -> None:
    installation.existing.start(MESSAGES)
    installation.assert_no_false_alarm(installation.existing.name, with_definition=False)
