"""Make the product print each of its SQL steps, for the pipeline `shop` and for connectors of tables."""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from types import FrameType

import pytest

import outbox_pipeline
from outbox_connectors.definition import Capture, Definition, OutboxColumns
from outbox_connectors.errors import Refused
from outbox_connectors.findings import Finding
from outbox_connectors.shared.text.shell import Command
from outbox_pipeline import provision
from outbox_pipeline.connect.answers import exceptions
from outbox_pipeline.database_checks import (
    connector_privileges,
    database_checks,
    missing_heartbeat,
    server,
)
from outbox_pipeline.database_checks.database_checks import ConnectorState
from outbox_pipeline.diagnostics import delete_exemptions
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.provision import auxiliary, dotted_types, tables
from outbox_pipeline.reconciliation import Reconciler
from outbox_pipeline.relay import maintenance_rights
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.plan import FieldChange, ObjectPlan, State
from outbox_pipeline.servers.postgres import live_table, slots
from outbox_pipeline.servers.postgres.captured_tables import ConnectorPrivileges
from outbox_pipeline.servers.postgres.shell_commands import CommandTarget
from outbox_pipeline.servers.state import publisher
from outbox_pipeline.servers.state.publisher import Publisher, Why
from outbox_pipeline.switching import take_over
from outbox_pipeline.watch.rules import next_steps, task_failures
from support import watch_samples as samples
from support.verdict_samples import SAMPLES, lasting
from support.watch_samples import HEALTHY, NAMES, POSTGRES, PUBLICATION, SLOT, WRITER

PACKAGE = Path(outbox_pipeline.__file__).parent
BUILDERS = ("psql", "alter_script", "step_sql.script", "tables.alter_script")
Printer = Callable[[Connection, Definition], Iterator[Command | str]]  # commands, and SQL scripts


@dataclass(frozen=True)
class Situation:
    """SQL that damages a provisioned database, and a function that yields the steps printed for it."""

    damage: str
    print_steps: Printer
    lowest_major: int = 14


def functions_that_print_sql() -> set[str]:
    return {
        f"{path.stem}.{function.name}"
        for path in PACKAGE.rglob("*.py")
        for function in ast.walk(ast.parse(path.read_text()))
        if isinstance(function, ast.FunctionDef)
        and any(
            isinstance(call, ast.Call) and ast.unparse(call.func) in BUILDERS for call in ast.walk(function)
        )
    }


@contextmanager
def recording_callers(callers: set[str]) -> Iterator[None]:
    """Add the functions that build an SQL step during the block to `callers`."""

    def record(frame: FrameType, event: str, _: object) -> None:
        if event == "call" and frame.f_code.co_name in ("psql", "script", "alter_script") and frame.f_back:
            code = frame.f_back.f_code
            callers.add(f"{Path(code.co_filename).stem}.{code.co_name}")

    sys.setprofile(record)
    try:
        yield
    finally:
        sys.setprofile(None)


def _commands(*findings: Finding) -> Iterator[Command | str]:
    return (command for finding in findings for command in finding.next_step.commands)


def _scripts(*texts: str) -> list[str]:
    found = re.findall(r"BEGIN; .*; COMMIT", "\n".join(texts))
    assert found, texts
    return found


def _of_unpublished_outbox(*_: object) -> Iterator[Command | str]:
    unpublished = SAMPLES["table_not_published"][0]
    for sample in (unpublished, samples.with_outbox(unpublished, unlogged=True)):
        yield from samples.verdict(sample).next_step.commands


def _of_the_watch(_: Connection, definition: Definition) -> Iterator[Command | str]:
    of_tables = replace(HEALTHY, names=replace(NAMES, target=CommandTarget(capture=Capture.TABLES)))
    further = (
        lasting(samples.with_postgres(HEALTHY, publication=replace(PUBLICATION, row_filter=True))),
        lasting(samples.with_server(samples.down(), free_wal_senders=0)),
        [samples.later(of_tables, s, wal=s * samples.MIB, reply=False) for s in range(0, 70, 10)],
    )
    for series in (*(SAMPLES[key] for key in SAMPLES if key != "table_not_published"), *further):
        yield from _commands(*samples.verdict(*series).all_findings)

    yield from next_steps.look_at(replace(WRITER, gid="x", pid=None)).commands
    yield from next_steps.limit_wal(POSTGRES.server, "10GB", "").commands
    yield next_steps.drop_on_standby(SLOT)
    yield from slots.steps_past_publication(definition, SLOT).commands
    yield from server.WrongSetting(
        FieldChange("", "", ""), "", "ALTER SYSTEM SET wal_level = logical"
    ).problem.next_step.commands

    context = task_failures.FailureContext(replace(NAMES, sets_password=False))
    for trace in (Path(__file__).parents[1] / "unit/pipeline/task_traces").glob("*.txt"):
        yield from task_failures.explain(exceptions(trace.read_text()), context).next_step.commands


def _of_connector(tables: str, **properties: str) -> Printer:
    def print_steps(conn: Connection, _: Definition) -> Iterator[Command | str]:
        config = {
            "plugin.name": "pgoutput",
            "database.user": "shop_app",
            "slot.name": "tables",
            "publication.name": "tables",
            "publication.autocreate.mode": "disabled",
            "table.include.list": tables,
            **{name.replace("_", "."): value for name, value in properties.items()},
        }
        database = database_checks.read(conn, config, None)
        yield from _commands(*database_checks.findings(database, ConnectorState(is_new=True)))

        on_17 = replace(
            database.server,
            major=17,
            slots=(replace(SLOT, name="tables", database=database.name, sender=None),),
        )
        late = replace(database, server=on_17, slot_predates_publication=True)
        yield from _commands(*database_checks.findings(late, ConnectorState(has_offset=True)))

        yield from _commands(*filter(None, [missing_heartbeat.check(database.tables)]))

        hidden = ConnectorPrivileges("shop_app", True, [], [], {"public.orders": False})
        yield from _commands(*connector_privileges.hidden_rows(hidden, database.tables))

    return print_steps


def _of_plan(conn: Connection, definition: Definition) -> Iterator[Command | str]:
    plans = [step.plan() for step in provision.postgres_steps(Pipeline(conn, definition))]
    yield from _scripts(*(planned.remedy for planned in plans))


def _of_another_role(conn: Connection, definition: Definition) -> Iterator[Command | str]:
    conn.execute("SET ROLE shop_app")
    yield from _scripts(auxiliary.plan_heartbeat(conn, definition).remedy)
    yield from _scripts(auxiliary.plan_upgrade("gap", conn, definition).remedy)

    conn.execute("RESET ROLE")
    live = live_table.read(conn, definition.outbox.table)
    assert live is not None
    present = ObjectPlan("table", "outbox", State.PRESENT)
    yield from _scripts(
        *dotted_types.with_check(conn, definition, replace(live, ours=False), present).warnings
    )


def _of_refusals(conn: Connection, definition: Definition) -> Iterator[Command | str]:
    with pytest.raises(Refused) as referenced:
        tables.refuse_referenced(conn, definition.outbox.table)

    adopted = replace(definition, captured=replace(definition.outbox, columns=OutboxColumns()))
    publisher.write(conn, definition, Publisher.RELAY, Why.TAKEN_OVER, "sent")
    with pytest.raises(Refused) as taken_over:
        take_over.plan(Pipeline(conn, adopted), "true")
    yield from _scripts(referenced.value.remedy, taken_over.value.remedy)


def _of_doctor(conn: Connection, definition: Definition) -> Iterator[Command | str]:
    yield from _commands(*delete_exemptions.check(conn, definition.outbox.table))
    yield from _commands(*maintenance_rights.check(conn, definition))


def _of_reconciliation(_: Connection, definition: Definition) -> Iterator[Command | str]:
    with Reconciler(definition) as reconciler:
        yield from reconciler.step().repair


_TABLES = (
    "CREATE TABLE orders (id int PRIMARY KEY); CREATE TABLE log (line text); CREATE TABLE tags (tag text); "
    "CREATE TABLE parts (id int) PARTITION BY RANGE ((id + eve.planted(1))); "
    "CREATE TABLE part PARTITION OF parts DEFAULT"
)
_ALL = "public.orders,public.log,public.parts"
SITUATIONS = (
    Situation(_TABLES, _of_the_watch),
    Situation("ALTER PUBLICATION shop_outbox DROP TABLE outbox", _of_unpublished_outbox),
    Situation(f"{_TABLES}; ALTER ROLE shop_app SET statement_timeout = 60000", _of_connector(_ALL)),
    Situation(f"{_TABLES}; CREATE PUBLICATION tables FOR ALL TABLES", _of_connector("public.orders")),
    Situation(f"{_TABLES}; CREATE PUBLICATION tables FOR TABLE log, parts", _of_connector(_ALL)),
    Situation(
        f"{_TABLES}; CREATE TABLE debezium_heartbeat_tables (id int PRIMARY KEY); CREATE PUBLICATION tables",
        _of_connector("public.log", signal_data_collection="public.tags"),
    ),
    Situation(f'{_TABLES}; CREATE PUBLICATION "Tables"', _of_connector(_ALL, publication_name="Tables")),
    Situation("ALTER TABLE outbox DROP CONSTRAINT outbox_pkey, ALTER aggregate_id DROP NOT NULL", _of_plan),
    Situation(
        "ALTER TABLE outbox DROP CONSTRAINT payload_fits_a_record, ALTER event_version TYPE bigint", _of_plan
    ),
    Situation("ALTER PUBLICATION shop_outbox SET TABLE outbox WHERE (event_version = 1)", _of_plan, 15),
    Situation(
        "DROP TABLE outbox_heartbeat; ALTER TABLE outbox_gap DROP event_ids; "
        f"ALTER TABLE outbox DROP CONSTRAINT {dotted_types.CHECK}",
        _of_another_role,
    ),
    Situation(
        "CREATE TABLE outbox_legacy (LIKE outbox); "
        "CREATE TABLE notes (id uuid REFERENCES outbox, n int) PARTITION BY RANGE ((n + eve.planted(1))); "
        "CREATE TABLE note PARTITION OF notes DEFAULT",
        _of_refusals,
    ),
    Situation(
        "ALTER ROLE shop_app SET outbox.allow_delete = on; GRANT INSERT ON outbox_relay_batch TO shop_app",
        _of_doctor,
    ),
    Situation("ALTER TABLE outbox ALTER position SET CACHE 10", _of_reconciliation),
    Situation(
        "INSERT INTO outbox OVERRIDING SYSTEM VALUE "
        "VALUES (gen_random_uuid(), 'a', '1', 'b', 1, NULL, now(), 99)",
        _of_reconciliation,
    ),
)
