"""Tell `plan`, `apply`, `doctor` and other commands what is stored about missing events.

Nothing is compared here: the checkpoint and the gaps hold what `watch`, `status` and `audit` have found.
"""

from __future__ import annotations

from dataclasses import replace

import psycopg

from outbox_connectors.definition import Definition
from outbox_connectors.findings import Finding, Severity
from outbox_pipeline.handle import Pipeline
from outbox_pipeline.reconciliation.reconciler import stored_missing
from outbox_pipeline.servers import Connection, gap_table, slots
from outbox_pipeline.servers.plan import Plan
from outbox_pipeline.servers.positions import RECOVER, RECOVERY

SOURCE = "tables OUTBOX_checkpoint and OUTBOX_gap"


def described(conn: Connection, definition: Definition) -> str:
    """Say in one line which events are known to be missing, or may be; "" if none. Changes nothing."""
    if missing := stored_missing(conn, definition):
        return f"{missing:,} {'event is' if missing == 1 else 'events are'} not in any topic"
    found = gap_table.open_gaps(conn, definition)
    return gap_table.described(found) if found else ""


def warnings(conn: Connection, definition: Definition) -> tuple[str, ...]:
    """Return that line with the command that recovers the events, or nothing."""
    cause = described(conn, definition)
    return (f"{cause}; then: {RECOVER}",) if cause else ()


def warned(conn: Connection, definition: Definition, plan: Plan) -> Plan:
    """Add the warning to the plan of the first slot."""
    slot = next((one for one in plan.objects if one.kind == slots.KIND), None)
    if slot is None:
        return plan
    noted = replace(slot, warnings=(*slot.warnings, *warnings(conn, definition)))
    return Plan(tuple(noted if one is slot else one for one in plan.objects))


def findings(conn: Connection, definition: Definition) -> tuple[Finding, ...]:
    """Return the finding of `outboxctl doctor`, or nothing."""
    cause = described(conn, definition)
    return (Finding(gap_table.EVENTS_MISSING, Severity.CRITICAL, cause, RECOVERY, SOURCE),) if cause else ()


def prepare(pipeline: Pipeline) -> None:
    """Create the gap table, and say the warning. Missing privileges are a warning too."""
    conn, definition, say = pipeline.conn, pipeline.definition, pipeline.say
    try:
        gap_table.create(conn, definition)
    except psycopg.errors.InsufficientPrivilege as error:
        problem = error.diag.message_primary
        say(f"warning: periods in which events may have been skipped cannot be recorded: {problem}")
    for text in warnings(conn, definition):
        say(f"warning: {text}")
