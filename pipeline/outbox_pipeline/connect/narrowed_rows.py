"""Detect a connector that fails because the publication left out columns that the connector needs.

A publication can be limited to a list of columns. Removing that list does not repair the connector, because
PostgreSQL decodes each row with the publication as it was when the row was written. Every restart therefore
fails at the same row (measured on PostgreSQL 18 with Debezium 3.7.0.Final). The rows in the outbox table are
still complete.
"""

from __future__ import annotations

import re

from outbox_connectors.findings import Finding, Severity
from outbox_pipeline.connect.answers import ConnectorStatus
from outbox_pipeline.servers.positions import RECOVERY

CODE = "narrowed_rows"
_SIGN = re.compile(r"Unable to find \w+ field .* in event|is not a valid field name")


def look(status: ConnectorStatus | None) -> Finding | None:
    """Return a finding if the connector failed because the publication left out required columns.

    Returns None otherwise. Performs no I/O.
    """
    if status is None or not status.failed or not _SIGN.search(status.trace_line):
        return None
    return Finding(
        CODE,
        Severity.CRITICAL,
        f"the slot holds rows without some of their columns, so the task fails at every start "
        f"({status.trace_line})",
        RECOVERY,
    )
