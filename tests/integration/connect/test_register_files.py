"""`connectors register --file`: what it says before the first event, and which option answers which risk."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from fixtures.existing_outbox import DEBEZIUM_DEFAULT, ExistingOutbox, tables_connector
from fixtures.stack import Stack
from outbox_connectors.connector import strimzi
from outbox_connectors.errors import ExitCode, OutboxError
from support.harness import PROGRAM
from support.waiting import until

REGISTER = ("connectors", "register", "--wait", "0")


def save(name: str, config: dict[str, str]) -> tuple[str, str]:
    Path(f"{name}.json").write_text(json.dumps({"name": name, "config": config}), "utf-8")
    return "--file", f"{name}.json"


def test_registering_several_connectors_creates_none_if_one_of_them_is_invalid(
    existing: ExistingOutbox,
) -> None:
    names, config = [existing.name + "a", existing.name + "b"], existing.config(tables_connector())
    files = (*save(names[0], config), *save(names[1], config))
    assert "share its slot" in existing.run(*REGISTER, *files, exits=ExitCode.REFUSED).err

    save(names[1], config | {"slot.name": "Not-A-Slot"})
    assert f"{names[0]}: not created" in existing.run(*REGISTER, *files, exits=ExitCode.FAILED).out
    assert not set(names) & set(existing.client.names())

    save(names[1], config | {"slot.name": names[1], "topic.prefix": names[1]})
    lines = existing.run(*REGISTER, "--file", ".", "--dry-run").out.splitlines()
    assert lines[:2] == [f"{name}: would be created" for name in names]


def test_register_rejects_two_connectors_that_filter_the_same_publication(existing: ExistingOutbox) -> None:
    existing.sql("CREATE TABLE a (id int PRIMARY KEY)")
    existing.sql("CREATE TABLE b (id int PRIMARY KEY)")
    config = existing.config(tables_connector(**{"publication.autocreate.mode": "filtered"}))
    save(existing.name + "a", config | {"table.include.list": "public.a"})
    second = config | {"table.include.list": "public.b", "slot.name": existing.name + "b"}
    register = (*REGISTER, "--file", ".", "--dry-run")

    save(existing.name + "b", second)
    assert "share its publication" in existing.run(*register, exits=ExitCode.REFUSED).err

    save(existing.name + "b", second | {"publication.name": "b"})
    existing.run(*register)


@pytest.mark.slow
def test_validate_rates_an_unpublished_table_critical_unless_the_connector_will_restart(
    existing: ExistingOutbox,
) -> None:
    properties = tables_connector(
        **{"publication.autocreate.mode": "filtered", "table.include.list": "public.a,public.b"}
    )
    existing.start_tables("CREATE TABLE a (id int PRIMARY KEY)", properties)
    existing.sql("CREATE TABLE b (id int PRIMARY KEY)")

    config = existing.config(properties)
    existing.run("connectors", "validate", *save(existing.name, config), exits=ExitCode.CRITICAL)
    config["max.batch.size"] = "1000"
    existing.run("connectors", "validate", *save(existing.name, config), exits=ExitCode.WARNING)


def test_validate_rates_a_missing_publication_critical_if_debezium_may_not_create_it(
    existing: ExistingOutbox,
) -> None:
    config = existing.config(tables_connector(**{"publication.autocreate.mode": "disabled"}))
    answer = existing.run("connectors", "validate", *save(existing.name, config), exits=ExitCode.CRITICAL)
    assert "publication dbz_publication does not exist" in answer.err

    options = (*save(existing.name, config), "--accept-change", "--dry-run")
    accepted = existing.run(*REGISTER, *options, exits=ExitCode.CRITICAL)
    assert "critical" in accepted.out.splitlines()[0]


@pytest.mark.core
def test_register_prints_the_outcome_and_the_blocking_problem_first(existing: ExistingOutbox) -> None:
    existing.sql("CREATE TABLE keyless (n int)")
    file = save(existing.name, existing.config(tables_connector()))

    def printed(*options: str) -> list[str]:
        url = ("--url", existing.client.url)
        command = [str(PROGRAM), *url, *REGISTER, *file, *options]
        done = subprocess.run(
            command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
        )
        assert done.returncode == ExitCode.REFUSED, done.stdout
        return done.stdout.splitlines()

    lines = printed()
    outcome, problem, advice, command, *others = lines
    assert outcome.startswith("error: ")
    assert "public.keyless" in problem
    assert (advice.split()[0], command.split()[0]) == ("do:", "run:")
    assert any(line.startswith("  warning") for line in others)
    assert not any(line.startswith("  + ") for line in lines)

    dry_run = printed("--dry-run")
    assert dry_run[: len(lines)] == lines
    assert dry_run[len(lines)].startswith("  + ")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("option", "column"), [("table.field.event.key", "aggregate_id"), ("table.field.event.timestamp", "type")]
)
def test_commands_report_an_event_router_option_that_refers_to_an_invalid_column(
    existing: ExistingOutbox, option: str, column: str
) -> None:
    properties = {"table.include.list": "public.outboxevent", f"transforms.outbox.{option}": column}
    file, named = save(existing.name, existing.config(properties)), f"column {column} ({option})"
    existing.sql(DEBEZIUM_DEFAULT.create)
    assert named in existing.run("connectors", "validate", *file, exits=ExitCode.CRITICAL).err
    assert named in existing.run(*REGISTER, *file, exits=ExitCode.REFUSED).err

    existing.start_tables("SELECT", properties)
    for command in ("status", "doctor"):
        answer = existing.run("--json", "--connector", existing.name, command, exits=ExitCode.CRITICAL)
        assert named in answer.out

    # The correction needs no option, and nothing is remembered as lost.
    save(existing.name, existing.config({"table.include.list": "public.outboxevent"}))
    existing.run(*REGISTER, *file)
    existing.write(1)
    existing.await_delivery()
    status = existing.run("--json", "--connector", existing.name, "status", exits=None)
    assert status.document()["severity"] != "critical"


@pytest.mark.slow
def test_each_override_option_of_register_bypasses_only_its_own_safety_check(
    existing: ExistingOutbox, postgres_server: Callable[[int], Stack]
) -> None:
    properties = tables_connector(**{"slot.drop.on.stop": "true"})  # so that every restart loses rows
    existing.start_tables("CREATE TABLE orders (id int PRIMARY KEY)", properties)
    other = postgres_server(17).environ
    elsewhere = {"database.port": other["PGPORT"], "database.password": other["PGPASSWORD"]}
    config = existing.config({**properties, **elsewhere, "database.dbname": "postgres"})
    update = (*REGISTER, *save(existing.name, config), "--dry-run")

    refusal = existing.run(*update, "--force", exits=ExitCode.REFUSED).err.splitlines()[0]
    assert "may not be the same server" in refusal
    assert "--accept-change" in refusal
    assert "--force" in existing.run(*update, "--accept-change", exits=ExitCode.REFUSED).err
    existing.run(*update, "--accept-change", "--force", exits=ExitCode.CRITICAL)


@pytest.mark.slow
def test_register_updates_a_connector_that_never_worked_without_an_override_option(
    existing: ExistingOutbox,
) -> None:
    existing.sql("CREATE TABLE orders (id int PRIMARY KEY)")
    existing.sql("CREATE PUBLICATION dbz_publication FOR TABLE orders")
    config = existing.config(tables_connector(**{"offsets.storage.topic": f"{existing.name}.offsets"}))
    # A connector's own topic for offsets is read with its own clients, so that request fails with them.
    without_login = {
        f"{client}.override.security.protocol": "SASL_PLAINTEXT" for client in ("producer", "admin")
    }
    existing.client.put_config(existing.name, config | without_login)
    until(lambda: (status := existing.client.status(existing.name)) and status.failed, "its failure")
    with pytest.raises(OutboxError):
        existing.client.offsets(existing.name)

    corrected = config | {"topic.prefix": f"{existing.name}b"}
    update = ("connectors", "register", *save(existing.name, corrected))
    with existing.database.connect() as conn, conn.transaction():
        conn.execute("INSERT INTO orders VALUES (1)")
        assert "a transaction is still open" in existing.run(*update, exits=ExitCode.REFUSED).err

    existing.run(*update)
    topic = f"{existing.name}b.public.orders"
    until(lambda: topic in (existing.client.tracked_topics(existing.name) or ()), "the row's record")


@pytest.mark.parametrize("state", ["STOPPED", "PAUSED"])
@pytest.mark.parametrize("form", ["json", "strimzi"])
def test_register_does_not_start_a_connector_that_its_file_has_halted(
    existing: ExistingOutbox, form: str, state: str
) -> None:
    name, config = existing.name, existing.config(tables_connector())
    document = {"name": name, "config": config, "initial_state": state}
    if form == "strimzi":
        document = strimzi.resource(name, config, "connect")
        document["spec"]["state"] = state.lower()
    Path("c.json").write_text(json.dumps(document), "utf-8")

    assert f"would be {state}" in existing.run(*REGISTER, "--file", "c.json", "--dry-run").out
    for _ in range(2):
        assert f"{state}, as its file says" in existing.run(*REGISTER, "--file", "c.json").out
    assert existing.sql("SELECT FROM pg_replication_slots WHERE database = current_database()") == []

    # Only Strimzi's state applies to a connector that exists.
    existing.client.resume(name)
    until(lambda: existing.sql("SELECT FROM pg_publication"), "the task's start")
    existing.run(*REGISTER, "--force", "--file", "c.json")
    assert (existing.client.status(name).state == state) == (form == "strimzi")
