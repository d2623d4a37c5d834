"""`plan` and `plan --sql` show every change that `apply` makes to the catalog, in each mode.

Each test runs twice. In one run, `apply` makes the changes, and the plan must have shown each of them. In the
other, psql runs the output of `plan --sql`, and `apply` must find nothing left to change.
"""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import pytest
from psycopg.conninfo import make_conninfo

from fixtures.existing_outbox import DEBEZIUM_DEFAULT, ExistingOutbox
from fixtures.rabbitmq import ToRabbitMQ
from fixtures.stack import Database, Stack
from outbox_connectors.errors import ExitCode
from support.harness import PASSWORD, Answer, Pipeline

pytestmark = pytest.mark.slow

# One row for each object: its name, and everything else that `apply` can change about it.
CATALOG = """
    SELECT relname::text, concat_ws(' ', relkind, relacl, reloptions, obj_description(oid, 'pg_class'))
    FROM pg_class WHERE oid >= 16384 AND relkind <> 't' AND relname !~ '^pg_toast'
    UNION SELECT attname, attrelid::regclass::text FROM pg_attribute
    JOIN pg_class c ON c.oid = attrelid WHERE attrelid >= 16384 AND attnum > 0 AND relkind IN ('r', 'p')
    UNION SELECT tgname, obj_description(oid, 'pg_trigger') FROM pg_trigger
    UNION SELECT proname, proacl::text FROM pg_proc WHERE oid >= 16384 OR proname = 'pg_logical_emit_message'
    UNION SELECT pubname, obj_description(oid, 'pg_publication') FROM pg_publication
    UNION SELECT pubname, tablename FROM pg_publication_tables
    UNION SELECT slot_name, plugin FROM pg_replication_slots WHERE database = current_database()
    UNION SELECT rolname, pg_has_role(oid, 'pg_monitor', 'USAGE')::text FROM pg_roles WHERE rolname ~ %s
"""
IMPLICIT = ("_pkey", "_key", "_seq", "_idx")  # PostgreSQL names these indexes and sequences itself


@dataclass(frozen=True, slots=True)
class PlanCheck:
    """Compares a plan with the catalog of one database."""

    pipeline_name: str
    runs_script: bool

    def read_catalog(self, database: Database) -> set[tuple[str, str | None]]:
        with database.connect() as conn:
            return set(conn.execute(CATALOG, (f"^{self.pipeline_name}_",)))

    def assert_complete(
        self, database: Database, plan: Callable[[], Answer], apply: Callable[[], Answer]
    ) -> None:
        """`plan` runs a command that prints the plan as JSON, or its SQL if `runs_script` is set."""
        shown = plan()
        assert shown.code == ExitCode.DIFFERENT, shown
        if self.runs_script:
            psql = ["psql", "--no-psqlrc", "--quiet", "--set=ON_ERROR_STOP=1", database.name]
            subprocess.run(psql, input=shown.out, text=True, env=database.server.environ, check=True)

        before = self.read_catalog(database)
        applied = apply()
        assert applied.code in (ExitCode.OK, ExitCode.DIFFERENT), applied
        changed = self.read_catalog(database) ^ before

        if self.runs_script:
            assert changed == set()
        else:
            assert changed
            assert {
                name for name, _ in changed if name not in shown.out and not name.endswith(IMPLICIT)
            } == set()

    def assert_apply_is_planned(self, database: Database, run: Callable[..., Answer]) -> None:
        self.assert_complete(
            database,
            lambda: run("plan", "--sql" if self.runs_script else "--json"),
            lambda: run("apply", "--no-wait"),
        )


@pytest.fixture(params=["apply", "script"])
def check(request: pytest.FixtureRequest, pipeline_name: str) -> PlanCheck:
    return PlanCheck(pipeline_name, runs_script=request.param == "script")


@pytest.fixture
def watch_role(own_roles: Callable[[Stack, str], None], postgres: Stack, pipeline_name: str) -> str:
    own_roles(postgres, role := f"{pipeline_name}_watch")
    return role


@pytest.mark.parametrize(
    "sections",
    [
        pytest.param({}, id="default"),
        pytest.param({"postgres": {"shards": 2}, "outbox": {"partition": "daily"}}, id="shards-daily"),
        pytest.param({"postgres": {"publication": "events"}, "outbox": {"rows": "deleted"}}, id="deleted"),
        pytest.param({"connect": {"managed_by": "external"}}, id="external"),
        pytest.param({"connect": {"managed_by": "operator"}}, id="operator"),
    ],
)
def test_the_plan_for_a_new_connector_shows_every_change(
    watch_role: str, own_pipeline: Pipeline, check: PlanCheck, sections: Mapping[str, Any]
) -> None:
    pipeline = own_pipeline.changed(watch={"roles": [watch_role]}, **sections)
    try:
        check.assert_apply_is_planned(pipeline.site.database, pipeline.run)
        assert all(title.startswith("connector ") for title in pipeline.plan())
    finally:
        pipeline.run("destroy", "--yes", "--data")


def test_the_plan_for_an_adopted_connector_shows_every_change(
    watch_role: str, existing: ExistingOutbox, check: PlanCheck
) -> None:
    existing.start(DEBEZIUM_DEFAULT)
    existing.adopt("--add-position")
    existing.edit("\nwatch:\n", f"\nwatch:\n  roles: [{watch_role}]\n")

    check.assert_apply_is_planned(existing.database, lambda *words: existing.run(*words, exits=None))
    existing.run("plan")
    assert existing.sql("SELECT has_table_privilege(%s, 'outboxevent_gap', 'INSERT')", watch_role) == [
        (True,)
    ]


@pytest.mark.parametrize("is_adopted", [False, True], ids=["our-table", "adopted-table"])
def test_the_plan_for_a_relay_shows_every_change(
    watch_role: str, own_pipeline: Pipeline, pipeline_name: str, is_adopted: bool
) -> None:
    pipeline = own_pipeline.changed(watch={"roles": [watch_role]})
    if is_adopted:
        assert pipeline.run("relay", "--init").code == ExitCode.OK
        pipeline.sql("DROP TABLE outbox_gap, outbox_checkpoint, outbox_publisher, outbox_relay")
        pipeline = pipeline.changed(outbox={"columns": {"position": "position"}})

    PlanCheck(pipeline_name, runs_script=False).assert_complete(
        pipeline.site.database,
        lambda: pipeline.run("--json", "relay", "--init", "--dry-run"),
        lambda: pipeline.run("relay", "--init"),
    )
    assert pipeline.run("relay", "--init", "--dry-run").code == ExitCode.OK


def test_the_plan_for_a_relay_to_rabbitmq_shows_every_change(
    watch_role: str, unapplied: ToRabbitMQ, check: PlanCheck
) -> None:
    def run(*words: str) -> Answer:
        return unapplied.run(*words, watch={"roles": [watch_role]})

    check.assert_apply_is_planned(unapplied.site.database, run)
    assert run("plan").code == ExitCode.OK


def test_apply_only_warns_if_it_may_not_create_the_table_that_records_possible_event_loss(
    own_roles: Callable[[Stack, str], None], own_pipeline: Pipeline, pipeline_name: str
) -> None:
    database, role = own_pipeline.site.database, f"{pipeline_name}_admin"
    own_roles(database.server, role)
    assert own_pipeline.run("apply", "--no-wait").code == ExitCode.OK
    with database.connect() as conn:
        conn.execute(f"CREATE ROLE {role} LOGIN IN ROLE pg_monitor, pg_read_all_data".encode())
        conn.execute(f"ALTER ROLE {role} PASSWORD $p${PASSWORD}$p$; DROP TABLE outbox_gap".encode())
    limited = own_pipeline.changed(
        postgres={"admin": make_conninfo(database.conninfo, user=role, password=PASSWORD)}
    )

    assert limited.plan() == {"gap public.outbox_gap": "blocked"}
    applied = limited.run("apply", "--no-wait")
    assert applied.code == ExitCode.OK
    assert "warning: periods in which events may have been skipped cannot be recorded" in applied.err

    own_pipeline.sql("DROP TABLE outbox_checkpoint")  # delivery cannot be verified without this table
    assert limited.run("apply", "--no-wait").code == ExitCode.FAILED
