"""Print a list of findings."""

from __future__ import annotations

from collections.abc import Iterable

from outbox_connectors.findings import Finding
from outbox_pipeline.cli.output import Lines


def finding_lines(findings: Iterable[Finding]) -> Lines:
    """Yield the findings as `status` shows them, each after an empty line."""
    for finding in findings:
        from outbox_pipeline.cli import status  # it loads the whole watch

        yield ""
        yield from status.finding_lines(finding)
