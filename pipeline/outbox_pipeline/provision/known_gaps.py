"""Predict, record and report gaps: periods in which events may have been skipped.

For example, `apply` can recreate a dropped slot or publication. The connector does not deliver the rows that
were written while it was missing, so `apply` records that period in the gap table.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace

import psycopg
from psycopg import sql
from psycopg.rows import TupleRow

from outbox_connectors.definition import Definition
from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_pipeline import sql as statements
from outbox_pipeline.ids import gap_table
from outbox_pipeline.ids.gaps import EVENTS_MISSING, Gap, GapCode, described
from outbox_pipeline.provision import publications, tables
from outbox_pipeline.servers import slots
from outbox_pipeline.servers.plan import ObjectPlan
from outbox_pipeline.servers.positions import RECOVER, RECOVERY

Connection = psycopg.Connection[TupleRow]
SOURCE = "table OUTBOX_gap"


def foresee(conn: Connection, definition: Definition) -> tuple[Gap, ...]:
    """Predict whether `apply` will leave existing outbox rows undelivered. Changes nothing.

    This happens if the outbox already has rows, but the slot is missing or the publication does not publish
    them. Returns one Gap that names the cause, or an empty tuple. A slot that PostgreSQL has invalidated is
    not reported here.

    Call this before `apply` repairs anything, because the repair removes the evidence.
    """
    if tables.read(conn, definition.outbox.table) is None or _empty(conn, definition):
        return ()
    slot = slots.read(conn, definition.postgres.slot)
    publication = publications.read(conn, definition.postgres.publication)
    name = definition.postgres.publication
    if slot is None:
        cause = f"slot {definition.postgres.slot} was created for a table that has rows"
        return (Gap(GapCode.SLOT_CREATED, cause, None, None),)
    if slot.lost:
        return ()
    if publication is None:
        return (Gap(GapCode.PUBLICATION_MISSING, f"publication {name} was missing", None, None),)
    if not (publications.contains(publication, definition) and publication.inserts):
        cause = f"publication {name} did not publish every row of {definition.outbox.table}"
        return (Gap(GapCode.TABLE_NOT_PUBLISHED, cause, None, None),)
    return ()


def remember(
    conn: Connection, definition: Definition, foreseen: Iterable[Gap], say: Callable[[str], None]
) -> None:
    """Insert the `foreseen` gaps into the table `<outbox>_gap`, creating the table if necessary.

    A gap is a period in which outbox rows may have been skipped. Each gap is recorded as ending now.
    It is left out if the table already has an ongoing gap with the same cause. If privileges are
    missing, a warning is passed to `say` and no error is raised.
    """
    try:
        if gap_table.create(conn, definition):
            name = gap_table.name_of(definition.outbox.table).as_string(conn)
            say(f"periods in which events may have been skipped are recorded in table {name}")
        under_way = {gap.code for gap in gap_table.open_gaps(conn, definition) if gap.ended_at is None}
        missed = under_way | ({GapCode.SLOT_CREATED} if GapCode.SLOT_MISSING in under_way else set())
        at = gap_table.moment(conn).at
        for gap in foreseen:
            if gap.code not in missed:
                gap_table.add(conn, definition, replace(gap, ended_at=at))
    except psycopg.errors.InsufficientPrivilege as error:
        problem = error.diag.message_primary
        say(f"warning: periods in which events may have been skipped cannot be recorded: {problem}")
    for text in warnings(conn, definition):
        say(f"warning: {text}")


def warnings(conn: Connection, definition: Definition) -> tuple[str, ...]:
    """Return one warning if the pipeline has unresolved gaps, or an empty tuple if it has none.

    A gap is a recorded period in which events may have been lost. The warning includes the command that
    recovers the events.
    """
    gaps = _open(conn, definition)
    return (f"{described(gaps)}; then: {RECOVER}",) if gaps else ()


def warned(conn: Connection, definition: Definition, planned: ObjectPlan) -> ObjectPlan:
    """Add a warning to a slot's plan if the slot has unresolved periods of possible event loss.

    Plans for other kinds of objects are returned unchanged.
    """
    if planned.kind != slots.KIND:
        return planned
    shard = next(one for one in definition.shards if one.postgres.slot == planned.name)
    return replace(planned, warnings=(*planned.warnings, *warnings(conn, shard)))


def findings(conn: Connection, definition: Definition) -> tuple[Finding, ...]:
    """Report unresolved gaps (periods in which events may have been skipped) for `outboxctl doctor`.

    The function also checks for one kind of new gap. If the publication was created or changed while
    the slot still had older WAL to read, the connector may skip the rows in that WAL. The function
    records this gap in the table `<outbox>_gap`. If the session is read-only, it returns an extra
    warning instead.
    """
    try:
        gap_table.add_late_publication(conn, definition)
    except psycopg.errors.InsufficientPrivilege:
        pass  # a separate finding reports that
    except psycopg.errors.ReadOnlySqlTransaction:
        cause = (
            f"events may have been skipped: publication {definition.postgres.publication} was created or "
            "changed while its slot still had older rows to read; this session is read-only, so it cannot "
            "record the affected period"
        )
        remedy = "run outboxctl doctor on the primary, in a session that can write"
        return (
            *_recorded(conn, definition),
            Finding(EVENTS_MISSING, Severity.WARNING, cause, NextStep(remedy), SOURCE),
        )
    return _recorded(conn, definition)


def _recorded(conn: Connection, definition: Definition) -> tuple[Finding, ...]:
    gaps = _open(conn, definition)
    if not gaps:
        return ()
    critical = any(gap.severity is Severity.CRITICAL for gap in gaps)
    severity = Severity.CRITICAL if critical else Severity.WARNING
    return (Finding(EVENTS_MISSING, severity, described(gaps), RECOVERY, SOURCE),)


def _open(conn: Connection, definition: Definition) -> list[Gap]:
    return [gap for gap in gap_table.open_gaps(conn, definition) if not gap.empty]


def _empty(conn: Connection, definition: Definition) -> bool:
    query = sql.SQL(statements.get("publisher_outbox_is_empty")).format(
        table=tables.identifier(definition.outbox.table)
    )
    row = conn.execute(query).fetchone()
    return row is not None and bool(row[0])
