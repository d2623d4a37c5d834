"""Detect a connector that fails because a publication's column list omitted columns that it needs.

PostgreSQL decodes each row using the publication as it was when the row was written. Removing the column list
therefore does not fix earlier rows, and every restart fails at the same row (measured on PostgreSQL 18 with
Debezium 3.7.0.Final). The table still contains the complete rows.
"""

from __future__ import annotations

import re

from outbox_connectors.findings import Finding, Severity
from outbox_pipeline.connect.answers import ConnectorStatus
from outbox_pipeline.servers.positions import RECOVER

CODE = "narrowed_rows"
_SIGN = re.compile(r"Unable to find \w+ field .* in event|is not a valid field name")


def look(status: ConnectorStatus | None) -> Finding | None:
    """Return a finding if the connector failed on a row with missing columns, otherwise None. Pure."""
    if status is None or not status.failed or not _SIGN.search(status.trace_line):
        return None
    return Finding(
        CODE,
        Severity.CRITICAL,
        f"the slot holds rows without some of their columns, so the task fails at every start "
        f"({status.trace_line})",
        RECOVER,
    )
