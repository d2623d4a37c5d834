"""What the relay refuses to begin, each with one line and its exit code."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest
from confluent_kafka.admin import AclOperation, ResourceType

from fixtures.relay import NewRelayed, Relayed
from outbox_connectors.errors import ExitCode
from support.denied_acls import denied


def refusal(relayed: Relayed, *arguments: str) -> tuple[int, str]:
    done = relayed.run("relay", *arguments)
    return done.code, done.err.strip().splitlines()[-1]


def test_the_relay_fails_with_an_init_hint_when_it_is_not_set_up(relayed: Relayed) -> None:
    with relayed.connect() as conn:
        conn.execute("DROP TABLE outbox_relay")
    code, line = refusal(relayed, "--until-empty")
    assert code == ExitCode.FAILED
    assert "run outboxctl relay --init" in line


def test_the_relay_does_not_start_while_a_connector_slot_exists(relayed: Relayed) -> None:
    slot = relayed.definition.postgres.slot
    with relayed.connect() as conn:
        conn.execute("SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", (slot,))
        code, line = refusal(relayed, "--until-empty")
    assert code == ExitCode.REFUSED
    assert "switch --to relay" in line


def test_the_relay_rejects_an_outbox_that_belongs_to_another_pipeline(relayed: Relayed) -> None:
    relayed.path.write_text(relayed.path.read_text().replace(relayed.definition.pipeline, "other"))
    document = json.loads(relayed.path.read_text())
    document["postgres"]["admin"] = relayed.site.database.conninfo
    relayed.path.write_text(json.dumps(document))
    code, line = refusal(relayed, "--until-empty")
    assert code == ExitCode.REFUSED
    assert "use a separate outbox" in line


def test_the_relay_rejects_a_change_in_the_number_of_parts_that_its_work_is_split_into(
    relayed: Relayed,
) -> None:
    code, line = refusal(relayed, "--init", "--stripes", "16")
    assert code == ExitCode.FAILED
    assert "set up with 4 stripes" in line
    with relayed.connect() as conn:
        conn.execute("UPDATE outbox_relay SET stripes = 16")
    code, line = refusal(relayed, "--until-empty")
    assert code == ExitCode.FAILED
    assert "was not created for 16 stripes" in line


@pytest.mark.slow
def test_the_relay_exits_with_an_error_when_kafka_is_unreachable(relayed: Relayed) -> None:
    text = relayed.path.read_text()
    relayed.path.write_text(text.replace(relayed.site.database.server.kafka, "127.0.0.1:1"))
    code, line = refusal(relayed, "--until-empty")
    assert code == ExitCode.UNREACHABLE
    assert "Kafka" in line


def refusal_in_new_process(relayed: Relayed) -> tuple[int, str]:
    """While the process starts, the broker has time to apply a new ACL."""
    done = relayed.outboxctl("relay", "--until-empty")
    assert "Traceback" not in done.stderr
    return done.returncode, done.stderr.strip().splitlines()[-1]


@pytest.mark.slow
def test_the_relay_keeps_publishing_to_other_topics_when_it_may_not_write_to_one(relayed: Relayed) -> None:
    relayed.write(20)
    relayed.write(20, aggregate_type="payment")
    with denied(relayed, ResourceType.TOPIC, relayed.definition.kafka.topic_of("order"), AclOperation.WRITE):
        code, line = refusal_in_new_process(relayed)
        assert code == ExitCode.FAILED
        assert "rows of order remain unpublished" in line
        assert relayed.left() == 20
    relayed.until_empty()
    assert relayed.ledger().at_least_once


def test_the_relay_rejects_an_outbox_with_a_missing_column(relayed: Relayed) -> None:
    with relayed.connect() as conn:
        conn.execute("ALTER TABLE outbox RENAME event_type TO kind")
    code, line = refusal(relayed, "--init")
    assert code == ExitCode.FAILED
    assert "column event_type is missing" in line
    code, line = refusal(relayed, "--until-empty")
    assert code == ExitCode.FAILED
    assert "column event_type is missing" in line


def test_relay_init_repairs_the_history_after_a_required_outbox_column_is_dropped(relayed: Relayed) -> None:
    with relayed.connect() as conn:
        conn.execute("ALTER TABLE outbox_history ADD status text NOT NULL")  # as if the outbox had had it
    relayed.write(1)
    assert "run outboxctl relay --init" in refusal(relayed, "--until-empty")[1]
    assert relayed.run("relay", "--init").code == ExitCode.OK
    assert relayed.carry() == 1


def test_a_dry_run_of_relay_init_reports_differences_until_they_are_applied(new_relayed: NewRelayed) -> None:
    relayed = new_relayed(notify=False)
    assert relayed.run("relay", "--init", "--no-notify", "--dry-run").code == ExitCode.OK
    done = relayed.run("--json", "relay", "--init", "--dry-run")
    assert done.code == ExitCode.DIFFERENT
    changes = {c["field"] for o in json.loads(done.out)["objects"] for c in o["changes"]}
    assert changes == {"wake-up function", "wake-up trigger"}
    assert relayed.run("relay", "--init").code == ExitCode.OK
    assert relayed.run("relay", "--init", "--dry-run").code == ExitCode.OK


def test_starting_relay_workers_without_a_main_guard_fails_with_a_clear_error(relayed: Relayed) -> None:
    """Each worker imports the caller's main module: without a guard it would start workers of its own."""
    program = relayed.path.with_name("embedding.py")
    program.write_text(
        "import os\n"
        "from pathlib import Path\n"
        "from threading import Event\n"
        "from outbox_connectors.definition_file import loading\n"
        "from outbox_pipeline import relay\n"
        f"definition = loading.load(Path({str(relayed.path)!r}), os.environ)\n"
        "settings = relay.RelaySettings(workers=2, until_empty=True)\n"
        "relay.run(definition, settings, on_progress=print, stop=Event())\n"
    )
    done = subprocess.run([sys.executable, program], capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "a worker process cannot start" in done.stderr.strip().splitlines()[-1]


@pytest.mark.slow
def test_the_relay_does_not_mistake_an_application_table_for_its_history_table(
    new_relayed: NewRelayed,
) -> None:
    relayed = new_relayed(outbox={"rows": "deleted"})
    with relayed.connect() as conn:
        conn.execute("CREATE TABLE outbox_history (note text)")
        relayed.write(5)
        assert relayed.run("relay", "--init").code == ExitCode.OK
        assert relayed.until_empty()["published"] == 5
        assert relayed.run("audit").code == ExitCode.OK

        relayed.path.write_text(relayed.path.read_text().replace('"deleted"', '"kept"'))
        for option in ("--init", "--until-empty"):
            code, line = refusal(relayed, option)
            assert (code, "rename that table" in line) == (ExitCode.FAILED, True), line
        assert len(conn.execute("TABLE outbox_history").description or ()) == 1
