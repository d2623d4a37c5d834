"""Versions that can only be watched: provisioning is refused, and consumer and relay work with the broker."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from fixtures.provision import NewSite
from fixtures.stack import Database, OlderStack, Stack
from outbox_connectors.errors import ExitCode
from outbox_pipeline.adopt.description import server_access
from outbox_pipeline.connect.client import ConnectClient
from support.counting_writer import Writer
from support.harness import Pipeline, run_outboxctl
from support.ledger import Ledger
from support.pages import ROOT
from support.secret_files import from_file
from support.tutorial_connector import NEW_CUSTOMER, TutorialConnector
from support.version_matrix import MATRIX, Versions, selected
from support.waiting import until
from support.workload import EFFECT_TABLE

pytestmark = [pytest.mark.slow, pytest.mark.matrix]
REFUSED = [versions for versions in selected() if not versions.provisions]
OLDEST_BROKER = [versions for versions in selected() if versions == MATRIX[0]]


@pytest.mark.parametrize("versions", REFUSED, ids=str)
def test_provisioning_commands_create_nothing_on_unsupported_debezium_versions(
    versions: Versions, older_stack: OlderStack, new_site: NewSite, tmp_path: Path
) -> None:
    stack = older_stack(debezium=versions.debezium, kafka=versions.kafka)
    pipeline = Pipeline(new_site(stack), tmp_path)
    commands = ("plan", "apply", "apply --dry-run", "recover", "reshard 2", "render")
    for command in (*commands, "connectors register"):
        answer = pipeline.run(*command.split())
        assert (answer.code, answer.out) == (ExitCode.REFUSED, ""), answer
        (line,) = answer.err.splitlines()
        assert f"Debezium {versions.debezium}" in line
        assert "Debezium 2.7 on Kafka Connect 3.6" in line
    assert pipeline.sql("SELECT 1 FROM pg_replication_slots WHERE database = current_database()") == []
    assert pipeline.sql("SELECT 1 FROM pg_tables WHERE schemaname = 'public'") == []


@pytest.mark.parametrize("versions", REFUSED, ids=str)
def test_doctor_and_status_diagnose_a_connector_on_an_old_debezium_version(
    versions: Versions,
    older_stack: OlderStack,
    new_database: Callable[[Stack], Database],
    pipeline_name: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stack = older_stack(debezium=versions.debezium, kafka=versions.kafka)
    for variable, value in stack.environ.items():
        monkeypatch.setenv(variable, value)
    with ExitStack() as opened:
        client = opened.enter_context(
            ConnectClient(server_access(stack.connect_url, stack.kafka, None).connect)
        )
        tutorial = TutorialConnector(pipeline_name, new_database(stack), client)
        # Only a table that is asked for by name has to be in the publication.
        tutorial.start({"table.include.list": "inventory.customers,inventory.orders"})
        opened.callback(client.delete, pipeline_name)
        report = tutorial.run("doctor")
        codes = [finding["code"] for finding in report["findings"]]
        assert (codes.count("old_debezium"), report["unreachable"]) == (1, [])
        assert ("renamed_option" in codes) == (versions.debezium != "1.9")  # database.server.name

        refused = run_outboxctl(["connectors", "offsets", "reset", pipeline_name, "--yes"], ())
        assert (refused.code, len(refused.err.splitlines())) == (ExitCode.REFUSED, 1), refused

        with tutorial.repeating(NEW_CUSTOMER):
            tutorial.sql("ALTER PUBLICATION dbz_publication DROP TABLE inventory.orders")
            tutorial.expect("table_not_published")
            tutorial.sql("ALTER PUBLICATION dbz_publication ADD TABLE inventory.orders")
            tutorial.lose_slot()
            tutorial.expect("slot_lost")


@pytest.mark.parametrize("versions", OLDEST_BROKER, ids=str)
def test_relay_and_consumer_survive_a_kill_on_the_oldest_broker(
    versions: Versions,
    older_stack: OlderStack,
    new_site: NewSite,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stack = older_stack(debezium=versions.debezium, kafka=versions.kafka)
    pipeline = Pipeline(new_site(stack, kafka={"aggregates": {"count": {}}}), tmp_path)
    database, definition = pipeline.site.database, pipeline.site.definition
    for command in (("relay", "--init"), ("inbox", "init", "--dsn", from_file(database.conninfo))):
        answer = pipeline.run(*command)
        assert answer.code == 0, answer
    pipeline.sql(EFFECT_TABLE)
    monkeypatch.setenv("OUTBOX_KAFKA_BOOTSTRAP", stack.kafka)
    monkeypatch.setenv("LEDGER_DSN", database.conninfo)
    monkeypatch.setenv("LEDGER_GROUP", definition.pipeline)
    monkeypatch.setenv("LEDGER_TOPIC", definition.kafka.topic_of("count"))
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests" / "programs"))
    writer = Writer(database.conninfo, rate=100)

    def ledger() -> Ledger:
        with database.connect() as conn:
            effects = conn.execute("SELECT event_id::text, aggregate_id, n FROM effect ORDER BY seq")
            return Ledger.of_effects(dict.fromkeys(writer.committed.copy()), effects)

    writer.start()
    try:
        with relay_and_consumer(pipeline):
            until(lambda: ledger().arrivals > 200, "the first effects")
    finally:
        writer.stop()
    with relay_and_consumer(pipeline):
        until(lambda: not ledger().missing, "an effect of every event")
    assert (ledger().duplicated, ledger().out_of_order) == (0, 0)


@contextmanager
def relay_and_consumer(pipeline: Pipeline) -> Iterator[None]:
    """Run both for the length of a block, then kill them."""
    with ExitStack() as running:
        for command in (("relay",), ("consume", "ledger_consumer:app")):
            running.callback(running.enter_context(pipeline.start(*command)).kill)
        yield
