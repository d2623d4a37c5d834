"""Format a finding as text: a one-sentence cause, then labelled measurements, then the next step.

`status`, `doctor`, the terminal view and the log all use this layout. The functions escape untrusted text.
`width` is in columns, and None disables wrapping.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from outbox_connectors.findings import Detail, Finding, Severity
from outbox_connectors.shared.text.escaping import escaped, excerpt, whole
from outbox_connectors.shared.text.shell import Sentence, outboxctl, sentence
from outbox_pipeline.watch.assessment import remarks
from outbox_pipeline.watch.output import runbook
from outbox_pipeline.watch.output.stages import wrapped
from outbox_pipeline.watch.rules.figures import WAL_LABELS
from outbox_pipeline.watch.verdict import Verdict

LABEL_COLUMNS = 13  # with the colon and a space
LINES_BEFORE_STEP = 7  # with a two-line cause, the next step then starts within the first ten lines
INDENT = " " * LABEL_COLUMNS
SEE_STATUS = sentence("The command cannot be shown here, but {} prints it", outboxctl("status"))


def title(finding: Finding) -> str:
    """Return the prefix of a finding's first line: its severity and its code."""
    return f"{finding.severity}: {finding.code}"


def finding_lines(finding: Finding, width: int | None) -> list[str]:
    """Format a complete finding, from its title to its next step."""
    kind = f" ({finding.kind.replace('_', ' ')})" if finding.kind is not None else ""
    headline = wrapped(f"{title(finding)}{kind}: {excerpt(finding.headline)}", width, INDENT)
    return [*headline, *body_lines(finding, width)]


def body_lines(finding: Finding, width: int | None) -> list[str]:
    """Format the body of a finding: its measurements, its explanation and its next step.

    If the details are unusually long, as a server's error message can be, some are moved below the next step.
    For a failed task, the WAL measurements always come last, because they do not help with the repair.
    """
    rows, last_rows = [Detail(label, excerpt(text)) for label, text in finding.labelled()], []
    if finding.code == "task_failed":
        last_rows = [row for row in rows if row.label in WAL_LABELS]
        rows = [row for row in rows if row.label not in WAL_LABELS]

    step = finding.next_step.labelled()
    starts = [index for index, row in enumerate(rows) if row.label]  # unlabelled rows are continuations

    place = len(rows)
    while starts and len(labelled_lines(rows[:place], width)) > LINES_BEFORE_STEP:
        place = starts.pop()
    return labelled_lines([*rows[:place], *step, *rows[place:], *last_rows], width)


def remark_lines(verdict: Verdict, width: int | None) -> list[str]:
    """Format the lines that follow a verdict: its runbook, the other findings and the relevant notes."""
    return labelled_lines(_remarks(verdict), width)


def _remarks(verdict: Verdict) -> Iterator[tuple[str, str | Sentence]]:
    if verdict.severity is not Severity.OK:
        yield "read", sentence("{}", runbook.command(verdict.key))

    beside = remarks(verdict)
    if beside.same_cause:
        yield "same cause", beside.same_cause
    for finding in beside.findings:
        yield "also", f"{title(finding)}: {excerpt(finding.headline)}"
    for server in beside.unreachable:
        remedy = f"; {server.remedy}" if server.remedy else ""
        yield "not seen", f"{server.source}: {excerpt(server.reason)}{remedy}"
    for caveat in verdict.caveats:
        yield "note", caveat


def labelled_lines(rows: Iterable[tuple[str, str | Sentence]], width: int | None) -> list[str]:
    """Format (label, text) pairs as lines, with the colons aligned."""
    lines = []
    for label, text in rows:
        margin = f"{label}: ".rjust(LABEL_COLUMNS) if label else INDENT
        if label == "run":  # never shortened or wrapped, so that it can be copied
            lines.append(margin + escaped(str(text)))
        else:
            commands = text.commands if isinstance(text, Sentence) else ()
            lines += wrapped(
                margin + whole(str(text)), width, INDENT, [escaped(str(one)) for one in commands]
            )
    return lines
