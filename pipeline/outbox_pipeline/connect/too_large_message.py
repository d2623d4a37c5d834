"""Detect that a connector has failed because a row or logical message is too large.

The data either exceeds Kafka's record size limit or does not fit in memory. The connector then
fails again at every restart, although its slot and offset are valid. This module recognizes the
failure from the stack trace of the connector's task.
"""

from __future__ import annotations

from contextlib import suppress

import psycopg
from psycopg.rows import TupleRow

from outbox_connectors.definition import Definition
from outbox_connectors.findings import Finding, Severity
from outbox_pipeline import sql as statements
from outbox_pipeline.connect.answers import ConnectorStatus
from outbox_pipeline.connect.offsets import Positions
from outbox_pipeline.servers import time_limits
from outbox_pipeline.servers.positions import RECOVERY

CODE = "message_too_large"
# The innermost causes in the trace of such a task (measured on Debezium 3.7.0.Final, Connect 4.3.1).
SIGNS = ("RecordTooLargeException", "OutOfMemoryError")
RECORD_BYTES = 1_000_000  # by default a producer refuses records above 1,048,576 bytes
PEEK_BYTES = 256 * 1024 * 1024  # of WAL; the server keeps a whole message in memory while it decodes


def is_sign(trace_line: str) -> bool:
    """Return whether a line of a Connect task's stack trace reports an oversized message or row.

    Performs no I/O.
    """
    return any(sign in trace_line for sign in SIGNS)


def look(
    conn: psycopg.Connection[TupleRow],
    definition: Definition,
    status: ConnectorStatus | None,
    positions: Positions,
) -> Finding | None:
    """Return a finding if the connector failed on an oversized logical message or row, otherwise None.

    To name the message's prefix and size in the finding, this function peeks at the slot without
    advancing it. Peeking is limited to time_limits.PEEK_LARGEST seconds. It is skipped if the slot
    retains more than PEEK_BYTES of WAL.
    """
    if status is None or not status.failed or not is_sign(status.trace_line):
        return None
    found = _largest(conn, definition, positions)
    what = (
        f"the WAL holds a logical message of {found[1]:,} bytes with the prefix {found[0]!r}"
        if found is not None and found[1] > RECORD_BYTES
        else "the next logical message or row in the slot is too large"
    )
    return Finding(
        CODE,
        Severity.CRITICAL,
        f"{what}: the task fails at every start ({status.trace_line})",
        RECOVERY,
    )


def _largest(
    conn: psycopg.Connection[TupleRow], definition: Definition, positions: Positions
) -> tuple[str, int] | None:
    if positions.restart is None or positions.log_end - positions.restart > PEEK_BYTES:
        return None
    names = {"slot": positions.slot_name, "publication": definition.postgres.publication}
    # If the slot is in use or cannot be decoded in time, the finding is based on the trace alone.
    with suppress(psycopg.Error), conn.transaction():
        conn.execute(
            statements.get("set_statement_timeout"), {"milliseconds": int(time_limits.PEEK_LARGEST * 1000)}
        )
        row = conn.execute(statements.get("peek_largest_message"), names).fetchone()
        return (str(row[0]), int(row[1])) if row else None
    return None
