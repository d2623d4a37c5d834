"""No printed SQL step runs another role's code, even if a superuser pastes it after the tables have changed.

Each step is printed for a harmless database. A role then plants a function wherever PostgreSQL might evaluate
one, and the step is pasted into a copy of that database. The function counts its calls in a sequence.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest

from fixtures.stack import TEST_STACK, Database, Stack, in_use, run, running_stack
from fixtures.tiers import on_each
from local_stack.programs import MAJORS
from outbox_connectors.definition import Definition
from outbox_connectors.definition_file.loading import loads
from outbox_connectors.findings import NextStep
from outbox_pipeline import provision
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.relay import relay_objects
from outbox_pipeline.servers import postgres
from outbox_pipeline.servers.postgres import row_format
from outbox_pipeline.servers.postgres.shell_commands import for_standby
from outbox_pipeline.servers.state.relay_names import relay_names
from support import sql_steps
from support.harness import PASSWORD, site_document
from support.table_structure import create_gap_table
from support.waiting import PATIENCE_SECONDS

pytestmark = pytest.mark.postgres

PLANT = Path(sql_steps.__file__).with_name("planted_code.sql").read_bytes()
EVE = """
CREATE SCHEMA eve AUTHORIZATION eve; SET ROLE eve; CREATE SEQUENCE eve.calls;
CREATE FUNCTION eve.planted(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql
    AS $$BEGIN PERFORM pg_catalog.nextval('eve.calls'); RETURN n; END$$;
CREATE FUNCTION eve.on_write() RETURNS trigger LANGUAGE plpgsql
    AS $$BEGIN PERFORM eve.planted(1); RETURN NEW; END$$;
CREATE DOMAIN eve.checked AS int CHECK (VALUE = eve.planted(1)); RESET ROLE
"""
# The owner of a database can set this path for every session.
ENVIRON = {"PGOPTIONS": "-c search_path=public,pg_catalog", "CONNECTOR_ROLE": "shop_app"}
# A step that fails for another reason, such as a syntax error, would prove nothing.
EXPECTED_ERROR = re.compile(r"ERROR: .*(run it as that role|the slot has moved)\n")


@pytest.fixture(params=on_each((min(MAJORS), max(MAJORS))))
def private_server(request: pytest.FixtureRequest) -> Iterator[Stack]:
    """A server that no other test uses, because some steps change its settings and roles."""
    name = f"{TEST_STACK}-planted{request.param}"
    run(name, "reset")
    with in_use(name):
        run(name, "up", "--postgres", str(request.param), "postgres")
        yield running_stack(name)


def copy_database(server: Stack, source: str, target: str) -> Database:
    with psycopg.connect(server.conninfo("postgres"), autocommit=True) as conn:
        conn.execute(f"DROP DATABASE IF EXISTS {target} WITH (FORCE)".encode())
        conn.execute(f"CREATE DATABASE {target} TEMPLATE {source}".encode())
    return Database(target, server.conninfo(target), server)


def provision_template(server: Stack) -> Definition:
    database = copy_database(server, "template0", "printed")
    document = site_document("shop", database, PASSWORD)
    document["outbox"]["rows"] = "kept"
    document["kafka"]["aggregates"] = {"shop.order": {}}  # a dot needs a further constraint
    definition = loads(json.dumps(document), source="outbox.yaml", environ={})
    with database.connect() as conn:
        conn.execute("CREATE ROLE eve")
        conn.execute(EVE)
    with postgres.connect_as_admin(definition, "test") as conn:
        provision.apply_postgres(Pipeline(conn, definition))
        create_gap_table(conn, definition)
        names, rows = relay_names(definition), row_format.read(conn, definition)
        live, options = relay_objects.read(conn, names), relay_objects.SetUpOptions(1)
        for statement in relay_objects.plan_objects(live, None, names, rows, options).sql:
            conn.execute(statement)
    copy_database(server, "printed", "provisioned")
    return definition


def print_steps(server: Stack) -> Iterator[list]:
    """Create each situation in the database `printed`, and yield the SQL steps that are printed for it."""
    definition = provision_template(server)
    callers: set[str] = set()
    with psycopg.connect(server.conninfo()) as conn:
        major = conn.info.server_version // 10_000

    for situation in (situation for situation in sql_steps.SITUATIONS if situation.lowest_major <= major):
        with copy_database(server, "provisioned", "printed").connect() as conn:
            conn.execute(situation.damage.encode())
        with postgres.connect_as_admin(definition, "test") as conn, sql_steps.recording_callers(callers):
            printed = dict.fromkeys(situation.print_steps(conn, definition))

        steps = [step for step in printed if not str(step).startswith(("outboxctl", "kafka-"))]
        assert steps, situation.damage
        yield steps

    if major == max(MAJORS):
        assert sql_steps.functions_that_print_sql() <= callers, "add a situation in which the step is printed"


def paste(step: str, conninfo: str, environ: dict[str, str]) -> subprocess.CompletedProcess[str]:
    command = step if step.startswith("psql") else f"psql -c {shlex.quote(step)}"
    return subprocess.run(
        ["bash", "-c", f"{command} -d {shlex.quote(conninfo)}"],
        env=os.environ | environ,
        input="secret\nsecret\n",
        capture_output=True,
        text=True,
        check=False,
        start_new_session=True,  # \\password would otherwise read from the terminal
        timeout=PATIENCE_SECONDS,
    )


def calls_of_planted_code(server: Stack, step: str) -> int:
    """Paste a step into a copy of the database `planted`, and count the calls of the planted function."""
    database = copy_database(server, "planted", "pasted")
    with database.connect() as conn:  # one step checks that the connector's slot is the only one
        conn.execute("SELECT pg_create_logical_replication_slot('pasted', 'pgoutput')")

    pasted = paste(step, database.conninfo, ENVIRON)
    with database.connect() as conn:
        [(calls,)] = conn.execute("SELECT CASE WHEN is_called THEN last_value ELSE 0 END FROM eve.calls")
    is_expected = EXPECTED_ERROR.search(pasted.stderr)
    assert calls or pasted.returncode == 0 or is_expected, f"{pasted.stderr}\n{step}"
    return int(calls)


def plant(server: Stack, steps: list[str]) -> None:
    with copy_database(server, "printed", "planted").connect() as conn:
        conn.execute("SELECT set_config('test.steps', %s, false)", [" ".join(steps)])
        conn.execute(PLANT)


@pytest.mark.timeout(600)
def test_sql_suggested_by_outboxctl_never_runs_code_planted_by_another_postgres_role(
    private_server: Stack,
) -> None:
    harmful: list[str] = []
    for steps in print_steps(private_server):
        plant(private_server, list(map(str, steps)))
        harmful += [step for step in map(str, steps) if calls_of_planted_code(private_server, step)]

    assert not harmful

    careless = ["SELECT pg_reload_conf()", "SET search_path = pg_catalog; EXPLAIN DELETE FROM public.outbox"]
    plant(private_server, careless)
    assert all(calls_of_planted_code(private_server, step) for step in careless), "the test would notice"


@pytest.mark.parametrize("private_server", [max(MAJORS)], indirect=True)
def test_fixes_suggested_for_a_standby_target_the_primary_only_if_they_need_to_write(
    private_server: Stack,
) -> None:
    read_only = ENVIRON | {"PGOPTIONS": "-c default_transaction_read_only=on"}
    conninfo = private_server.conninfo("printed")
    for steps in print_steps(private_server):
        with psycopg.connect(conninfo) as conn:  # one step checks that the connector's slot is the only one
            conn.execute("SELECT pg_create_logical_replication_slot('pasted', 'pgoutput')")

        for command in (step for step in steps if str(step).startswith("psql")):
            errors = paste(str(command), conninfo, read_only).stderr
            goes_to_primary = for_standby(NextStep(commands=(command,))).commands != (command,)
            assert goes_to_primary == ("in a read-only transaction" in errors), f"{errors}\n{command}"
