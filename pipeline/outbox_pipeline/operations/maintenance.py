"""Regular maintenance of an outbox in use: create the partitions of the coming days, prune old rows."""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime

import psycopg

from outbox_connectors.definition import Definition, Partitioning
from outbox_connectors.errors import Refused
from outbox_pipeline.handle import Pipeline, open_pipeline
from outbox_pipeline.operations import prune
from outbox_pipeline.provision import preflight, tables
from outbox_pipeline.provision.pipeline import execute_sql
from outbox_pipeline.servers import Connection, OnProgress
from outbox_pipeline.servers.plan import ChangeKind, State
from outbox_pipeline.servers.postgres import catalog

APPLICATION_NAME = "outboxctl watch maintenance"


@dataclass(frozen=True, slots=True)
class MaintenanceResult:
    """The result of one maintenance run."""

    created: tuple[str, ...]  # partitions created
    dropped: tuple[str, ...]  # partitions dropped
    rows: int  # number of rows removed, including those of dropped partitions

    def __str__(self) -> str:
        parts = [f"partition {name} created" for name in self.created]
        parts += [f"partition {name} dropped" for name in self.dropped]
        return ", ".join([*parts, f"{self.rows:,} old rows removed"] if self.rows else parts)


def maintain(definition: Definition, on_progress: OnProgress) -> MaintenanceResult:
    """Create upcoming daily partitions, then prune old rows as `outboxctl prune` does.

    Creating partitions comes first because it is more urgent: once a row lands in the default partition, the
    partition for its day can no longer be created. Each step commits separately, so the next run resumes
    interrupted work.

    Raises Refused if the role lacks privileges on the table. Can also raise other OutboxErrors and
    psycopg.Error.
    """
    table = definition.outbox.table
    with open_pipeline(definition, APPLICATION_NAME, on_progress) as pipeline:
        conn = pipeline.conn
        try:
            preflight.table_rights(conn, table.schema, {table.name: ("SELECT", "DELETE")})
        except Refused as error:
            raise _refused(conn, definition, error.problem) from error
        try:
            now = prune.read_clock(conn)
            created = create_partitions(conn, definition, now)
            done = prune.prune(pipeline, now)
            return MaintenanceResult(created, tuple(done.partitions), done.rows)
        except psycopg.errors.InsufficientPrivilege as error:
            problem = error.diag.message_primary or "permission denied"
            raise _refused(conn, definition, problem) from error


def _refused(conn: Connection, definition: Definition, problem: str) -> Refused:
    return Refused(
        f"role {conn.info.user} cannot run the maintenance: {problem}",
        where=f"table {definition.outbox.table}",
        remedy="run outboxctl watch as the table's owner, "
        "or pass --no-maintenance and run outboxctl prune separately as the owner",
    )


def create_partitions(conn: Connection, definition: Definition, now: datetime) -> tuple[str, ...]:
    """Create any missing partitions for today and the coming days, and return their names.

    Runs in one transaction and changes only partitions. Adding a partition briefly locks the table
    (PostgreSQL docs: ACCESS EXCLUSIVE on the default partition). Raises Refused if the table differs from the
    definition. `now` must be in UTC, because partitions are UTC days.
    """
    outbox = definition.outbox
    if outbox.partition is not Partitioning.DAILY:
        return ()
    live, today = tables.read(conn, outbox.table), now.date()
    taken = tables.days_in_default(conn, live, outbox, today)
    rights = catalog.read_rights(conn, outbox.table.schema)
    planned = tables.plan(live, outbox, rights, today, taken, require_spare=True)
    if live is None or planned.state is State.BLOCKED:
        raise Refused(
            planned.why or "does not exist",
            where=f"table {outbox.table}",
            remedy=planned.remedy or "run outboxctl apply",
        )
    wanted = [
        (change, statement)
        for change, statement in zip(planned.changes, planned.sql, strict=True)
        if change.kind in (ChangeKind.MISSING_PARTITION, ChangeKind.PARTITION_PARAMETERS)
    ]
    if wanted:
        only = replace(planned, sql=tuple(statement for _, statement in wanted))
        execute_sql(Pipeline(conn, definition), only)
    return tuple(change.subject for change, _ in wanted if change.kind is ChangeKind.MISSING_PARTITION)
