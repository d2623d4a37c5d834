"""Every statement of the durable inbox can be prepared on every supported server version."""

from __future__ import annotations

import json
import re
import subprocess
from datetime import timedelta
from pathlib import Path

import psycopg
import pytest
from psycopg import sql as composing
from psycopg.pq import ExecStatus

from fixtures.stack import Database
from outbox_connectors.shared.postgres.statements import variants
from outbox_consumers import inbox_script, sql
from outbox_consumers.errors import InboxDenied, InboxUnusable
from outbox_consumers.inbox import job_tables, schema
from outbox_consumers.inbox.sampling import BlockSample
from outbox_consumers.webhooks import webhook_tables
from support.durable_workers import JobDatabase, running_workers
from support.harness import PROGRAM, Site
from support.secret_files import from_file
from support.waiting import until

NO_STATEMENTS = (
    "durable_is_timer",
    "durable_queue_of_key",
    "durable_is_function_outdated",
    "durable_create_trigger",
)
NAMES = sorted(
    name
    for name in variants(sql.__name__)
    if name.startswith(("durable_", "parked_", "rename_", "webhook_", "account_", "unknown_types_"))
    and name not in NO_STATEMENTS
)


@pytest.mark.matrix
def test_postgres_can_prepare_every_sql_statement_of_the_job_queue(site: Site) -> None:
    with site.admin() as conn:
        schema.apply(conn, schema.steps())
        schema.apply(conn, job_tables.steps())
        schema.apply(conn, job_tables.steps(roles=[conn.info.user]))
        schema.apply(conn, webhook_tables.steps(roles=[conn.info.user]))
        refused = {name: reason for name in NAMES if (reason := refusal(conn, name))}
    assert not refused, "\n".join(f"{name}: {reason}" for name, reason in refused.items())


@pytest.mark.matrix
def test_jobs_are_handled_on_every_supported_postgres_version(site: Site, tmp_path: Path) -> None:
    jobs_db = JobDatabase(site.database.conninfo, tmp_path)
    jobs_db.create()
    durable = jobs_db.inbox(retention=timedelta(minutes=1))
    jobs_db.add_jobs(100)
    with running_workers(durable, workers=2):
        until(lambda: jobs_db.left() == 0)
    jobs_db.assert_applied_once_in_order()
    assert jobs_db.states() == {"done": 100}


def test_the_migration_adds_a_missing_sql_function_to_an_older_inbox(jobs_db: JobDatabase) -> None:
    jobs_db.run("DROP FUNCTION inbox_finish_job")
    jobs_db.add_jobs(3)
    with pytest.raises(InboxUnusable, match="there is no function inbox_finish_job"):
        jobs_db.inbox().work()

    with psycopg.connect(jobs_db.dsn) as conn:
        conn.execute(inbox_script().encode())
    with running_workers(jobs_db.inbox(), workers=1):
        until(lambda: jobs_db.left() == 0)
    jobs_db.assert_applied_once_in_order()


def test_the_sql_function_that_finishes_jobs_is_rejected_with_a_wrong_owner_or_grant(
    database: Database,
) -> None:
    with database.connect() as conn, conn.transaction(force_rollback=True):
        conn.execute("ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC")
        schema.apply(conn, schema.steps() + job_tables.steps(roles=["pg_monitor"]))

        conn.execute("SET ROLE pg_monitor")
        job_tables.require_function(conn, "inbox")
        conn.execute("SET ROLE pg_signal_backend")
        with pytest.raises(InboxDenied, match="EXECUTE is needed"):
            job_tables.require_function(conn, "inbox")

        conn.execute("RESET ROLE; ALTER FUNCTION inbox_finish_job OWNER TO pg_signal_backend")
        with pytest.raises(InboxUnusable, match="belongs to a role that does not own inbox_job"):
            job_tables.require_function(conn, "inbox")


def refusal(conn: psycopg.Connection, name: str) -> str:
    """Prepare a statement, and return the error of the server, empty without one."""
    parts = {
        **sql.tables("inbox"),
        "worker": sql.table("inbox_worker"),
        **{kind: sql.table(f"inbox_{kind}") for kind in ("finish_job", "place_job")},
        **{term: composing.SQL(sql.get(f"durable_{term}")) for term in ("is_timer", "queue_of_key")},
        **(webhook_tables.placeholders("inbox") if name.startswith("webhook_") else {}),
        "entries": composing.SQL(sql.get("account_read")).format(**sql.tables("inbox")),
        "sample": BlockSample(1).clause,
        "remove": composing.SQL(sql.get("parked_remove")).format(**sql.tables("inbox")),
        "failure": composing.Literal("x"),
        "index": composing.Identifier("x"),
        "role": composing.Identifier("x"),
    }
    text = composing.SQL(sql.get(name, conn.info.server_version // 10000)).format(**parts).as_string(conn)
    numbers: dict[str, int] = {}
    numbered = re.sub(r"%\((\w+)\)[sb]", lambda m: f"${numbers.setdefault(m[1], len(numbers) + 1)}", text)
    result = conn.pgconn.prepare(b"", numbered.encode())
    return "" if result.status == ExecStatus.COMMAND_OK else result.error_message.decode()


@pytest.mark.slow
def test_inbox_init_with_the_durable_flag_creates_the_job_queue_tables(database: Database) -> None:
    """Dry run, run, run again; `--sql` prints the statements."""
    init = [str(PROGRAM), "--json", "inbox", "init", "--durable", "--dsn", from_file(database.conninfo)]

    def ran(*arguments: str) -> dict[str, str]:
        done = subprocess.run([*init, *arguments], capture_output=True, text=True, check=True)
        return {found["name"]: found["state"] for found in json.loads(done.stdout)["objects"]}

    with database.connect() as conn:
        assert ran("--dry-run")["inbox_job"] == "missing"
        assert job_tables.missing(conn) == ("inbox_job", "inbox_worker")
        assert ran()["inbox_job"] == "missing"
        assert job_tables.missing(conn) == ()
        assert ran("--grant", "postgres")["inbox_worker"] == "present"
    printed = subprocess.run([*init, "--sql"], capture_output=True, text=True, check=True).stdout
    steps = schema.steps() + job_tables.steps()
    upgrades = len(list(schema.added_columns(steps)))  # these statements come first
    assert json.loads(printed)["statements"][upgrades:] == [step.statement for step in steps]
