"""Regular maintenance of an outbox: create upcoming daily partitions and prune old rows."""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime

import psycopg

from outbox_connectors.definition import Definition, Partitioning
from outbox_connectors.errors import Refused
from outbox_connectors.shared.postgres.table_locks import TableBusy
from outbox_connectors.shared.text.formatting import OnProgress
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.live_pipeline import Pipeline, open_pipeline, silent
from outbox_pipeline.maintenance import prune
from outbox_pipeline.provision import preflight, tables
from outbox_pipeline.provision.pipeline import execute_sql
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.plan import ChangeKind, State
from outbox_pipeline.servers.postgres import catalog, live_table

APPLICATION_NAME = "outboxctl watch maintenance"


@dataclass(frozen=True, slots=True)
class MaintenanceResult:
    """The result of one maintenance run, or what a dry run would do."""

    created: tuple[str, ...]  # partitions created
    pruned: prune.PruneResult

    def __str__(self) -> str:
        parts = [f"partition {name} created" for name in self.created]
        parts += [f"partition {name} dropped" for name in self.pruned.partitions]
        return ", ".join([*parts, f"{self.pruned.rows:,} old rows removed"] if self.pruned.rows else parts)


def run(pipeline: Pipeline, *, dry_run: bool = False) -> MaintenanceResult:
    """Create the upcoming daily partitions, then prune old rows. Implements `outboxctl prune`.

    Partitions are created first, because a day's partition can no longer be created once a row for that day
    is in the default partition. If creating them fails, rows are still pruned before the error is raised.
    Each step commits separately, so the next run resumes interrupted work.

    Any OutboxError or psycopg.Error from either step is propagated.
    """
    now = prune.read_clock(pipeline.conn)
    try:
        created = create_partitions(
            pipeline.conn, pipeline.definition, now, on_progress=pipeline.on_progress, dry_run=dry_run
        )
    except (Refused, TableBusy) as error:
        pipeline.on_progress(f"no partitions were created: {error.problem}")
        pruned = prune.prune(pipeline, now, dry_run=dry_run)
        pipeline.on_progress(f"{pruned.rows:,} old rows {'would be ' if dry_run else ''}removed")
        raise
    return MaintenanceResult(created, prune.prune(pipeline, now, dry_run=dry_run))


def maintain(definition: Definition, on_progress: OnProgress) -> MaintenanceResult:
    """Run the maintenance for the watch, in a separate session.

    Raises Refused if the role lacks privileges on the table. Other errors from `run` propagate.
    """
    table = definition.outbox.table
    with open_pipeline(definition, APPLICATION_NAME, on_progress) as pipeline:
        conn = pipeline.conn
        try:
            preflight.check_table_rights(conn, table.schema, {table.name: ("SELECT", "DELETE")})
        except Refused as error:
            raise _refused(conn, definition, error.problem) from error
        try:
            return run(pipeline)
        except psycopg.errors.InsufficientPrivilege as error:
            problem = error.diag.message_primary or "permission denied"
            raise _refused(conn, definition, problem) from error


def _refused(conn: Connection, definition: Definition, problem: str) -> Refused:
    return Refused(
        f"role {conn.info.user} cannot run the maintenance: {problem}",
        where=f"table {definition.outbox.table}",
        remedy=f"run {outboxctl('watch')} as the table's owner, or pass --no-maintenance and schedule "
        f"{outboxctl('prune')} as the owner",
    )


def create_partitions(
    conn: Connection,
    definition: Definition,
    now: datetime,
    *,
    on_progress: OnProgress = silent,
    dry_run: bool = False,
) -> tuple[str, ...]:
    """Create any missing partitions for today and the coming days, and return their names.

    Runs in one transaction and changes only partitions. Adding a partition briefly locks the table
    (PostgreSQL docs: ACCESS EXCLUSIVE on the default partition). Raises Refused if the table differs from the
    definition. `now` must be in UTC, because partitions are UTC days.
    """
    outbox = definition.outbox
    if outbox.partition is not Partitioning.DAILY:
        return ()
    live, today = live_table.read(conn, outbox.table), now.date()
    taken = tables.read_days_in_default(conn, live, outbox, today)
    rights = catalog.read_rights(conn, outbox.table.schema)
    planned = tables.plan(live, outbox, rights, today, taken, require_spare=True)
    if live is None or planned.state is State.BLOCKED:
        raise Refused(
            planned.why or "does not exist",
            where=f"table {outbox.table}",
            remedy=planned.remedy or f"run {outboxctl('apply')}",
        )
    for warning in planned.warnings:
        on_progress(f"warning: {warning}")

    is_adopted = outbox.columns is not None  # then its partitions are not ours to create
    wanted = [] if is_adopted else list(tables.missing_partitions(live, outbox, today, taken))
    if wanted and not dry_run:
        only = replace(planned, sql=tuple(statement for _, statement in wanted))
        execute_sql(Pipeline(conn, definition, on_progress), only, exclusive=True)
    return tuple(change.subject for change, _ in wanted if change.kind is ChangeKind.MISSING_PARTITION)
