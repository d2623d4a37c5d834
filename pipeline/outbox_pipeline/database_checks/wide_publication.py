"""Suggest replacing a publication of all tables with one of only the captured tables. Performs no I/O.

The publication is recreated under the same name in a single transaction, so it exists at every WAL position.
The transaction also locks the captured tables. Without the lock, pgoutput can skip the changes that an open
transaction has made before the replacement (measured on PostgreSQL 18, see
tests/integration/servers/test_wide_publication.py).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from psycopg import sql

from outbox_connectors.connector.config_view import View, is_plain_name, understands_filters
from outbox_connectors.findings import Finding, FindingKind, NextStep, Severity
from outbox_connectors.shared.text.quantities import some_of
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.database_checks import autocreate, captured_table
from outbox_pipeline.servers.plan import quoted
from outbox_pipeline.servers.postgres.captured_tables import HEARTBEAT_QUERY, CapturedTables
from outbox_pipeline.servers.postgres.shell_commands import psql
from outbox_pipeline.servers.postgres.step_sql import (
    VIA_ROOT,
    create_publication,
    fail_if,
    with_several_locks,
)

CODE: Final = "wide_publication"
_GUIDE: Final = "docs/how-to/existing/watch-debezium.md#publish-only-the-captured-tables"
# Another reader would silently lose its tables, and so would a connector that has since added tables. A
# configuration change restarts the task, so it shows up as a different process holding the slot.
_READERS_DIFFER: Final = (
    "ARRAY(SELECT coalesce(active_pid, 0) FROM pg_replication_slots WHERE database = current_database() "
    "AND plugin = 'pgoutput') <> ARRAY[{}]"
)
# A second run would remove the tables that have been added since the first.
_IS_REPLACED: Final = "NOT EXISTS (SELECT FROM pg_publication WHERE pubname = {} AND puballtables)"


def findings(live: CapturedTables, pid: int | None, other_slots: Sequence[str]) -> Iterator[Finding]:
    """Report a publication that includes every new table, if an uncaptured table lacks a replica identity.

    `pid` is the process that holds the connector's slot. `other_slots` are the database's other slots that
    may use the publication.
    """
    is_wide = live.defined_as is not None and (live.all_tables or live.defined_as.schemas)
    if not is_wide or not understands_filters(live.config):
        return
    unwanted = [table.name for table in captured_table.without_identity(live) if not live.is_wanted(table)]
    if not unwanted:
        return

    cause = (
        f"publication {live.publication} includes every new table, even if the connector does not capture it"
    )
    explanation = (
        f"Every published table needs a replica identity, but there is none on {some_of(unwanted)}",
    )
    step = _replacement(live, pid, other_slots)
    yield Finding(
        cause,
        step,
        explanation=explanation,
        code=CODE,
        severity=Severity.WARNING,
        kind=FindingKind.STOPS,
        is_precaution=True,
    )


def mentioned_in(finding: Finding) -> Finding:
    """Extend the advice of a replica identity finding to suggest a narrower publication.

    This is needed because `status` does not show the finding about the publication itself.
    """
    advice = (
        f"{finding.next_step.advice}. To prevent this for future tables, publish only the captured tables. "
        f"Run {outboxctl('doctor')} for the steps"
    )
    return replace(finding, next_step=replace(finding.next_step, advice=advice))


def _replacement(live: CapturedTables, pid: int | None, other_slots: Sequence[str]) -> NextStep:
    """Return the step that replaces the publication. A command is included only if the tables are known."""
    if other_slots:
        return NextStep(
            f"publish only the captured tables. First check whether slot {some_of(other_slots)} uses "
            f"this publication, and if so, keep the tables that its reader needs. See {_GUIDE}"
        )

    view = View(live.config)
    entries = view.names("table.include.list")
    tables = [table for table in autocreate.listed_tables(live) if table.logged and table.published]
    are_known = tables and entries and all(map(is_plain_name, entries))
    if live.on_standby or not live.all_tables or not are_known:
        return NextStep(
            "publish only the captured tables. New tables must then be added to the publication "
            f"manually, even if the connector's filters accept them. See {_GUIDE}"
        )

    if live.hides_heartbeat_table:
        return NextStep(
            f"publish only the captured tables and any table that {HEARTBEAT_QUERY} writes to. No command "
            f"is shown, because that table cannot be determined from the query. See {_GUIDE}"
        )

    tables += live.heartbeat_tables
    names = dict.fromkeys(table.quoted for table in tables)

    options = [f"publish = {sql.quote(', '.join(live.operations))}"]
    if live.via_root:
        options.append(VIA_ROOT)
    if any(rules.publishes_stored for rules in live.rules if rules.name == live.publication):
        options.append("publish_generated_columns = stored")

    publication = live.publication or ""
    checks = [
        fail_if(_READERS_DIFFER.format(pid or 0), "a reader has restarted or is new: run doctor again"),
        fail_if(_IS_REPLACED.format(sql.quote(live.publication)), "the publication has been replaced"),
    ]
    if view.advised_heartbeat_table not in {table.name for table in tables}:  # another step creates it
        exists = f"to_regclass({sql.quote(view.advised_heartbeat_table)}) IS NOT NULL"
        checks.append(fail_if(exists, "there is a new heartbeat table: run doctor again"))
    transaction = with_several_locks(
        [f"LOCK TABLE {', '.join(names)} IN SHARE MODE"],
        *checks,
        f"DROP PUBLICATION {quoted(publication)}",
        create_publication(publication, names, options),
    )
    advice = (
        "if no other reader uses the publication, here or on a standby, run this command as its owner. The "
        "new publication contains only the tables that the connector captures now. The connector can keep "
        "running, and will not miss any changes. If the command times out on a lock, run it again. In the "
        "future, add each new table to the publication before you capture it"
    )
    return NextStep(advice, (psql(transaction, writes=True),))
