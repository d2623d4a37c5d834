"""Print findings in the layout of `status`."""

from __future__ import annotations

from collections.abc import Iterable

from outbox_connectors.findings import Finding, Severity
from outbox_pipeline.cli import output
from outbox_pipeline.cli.output import Line, Lines

_COLOURS = {Severity.OK: "green", Severity.WARNING: "yellow", Severity.CRITICAL: "red"}


def finding_lines(finding: Finding) -> Lines:
    """Yield the lines of a finding, with its title coloured by severity."""
    from outbox_pipeline.watch.output import layout  # loads the whole watch, which most runs do not need

    first, *rest = layout.finding_lines(finding, output.width())
    end = len(layout.title(finding))
    yield Line(first[end:], first[:end], _COLOURS[finding.severity], bold=True)
    yield from rest


def finding_paragraphs(findings: Iterable[Finding]) -> Lines:
    """Yield the lines of each finding after an empty line."""
    for finding in findings:
        yield ""
        yield from finding_lines(finding)
