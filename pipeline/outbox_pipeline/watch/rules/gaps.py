"""Report gaps left by past failures: the pipeline works again, but rows may be missing in Kafka."""

from __future__ import annotations

from dataclasses import replace

from outbox_connectors.findings import Finding, Severity
from outbox_pipeline.ids.gaps import Gap, GapCode, described
from outbox_pipeline.servers.positions import APPLY, RECOVER
from outbox_pipeline.watch.facts import Facts
from outbox_pipeline.watch.rules import slot
from outbox_pipeline.watch.rules.divergence import remembered
from outbox_pipeline.watch.verdict import VerdictKey


def events_missing(facts: Facts) -> Finding | None:
    """Report periods whose rows may be missing from Kafka and that no audit has cleared yet."""
    gaps = [gap for gap in (_counted(facts, gap) for gap in remembered(facts)) if not gap.empty]
    if not gaps:
        return None
    critical = any(gap.severity is Severity.CRITICAL for gap in gaps)
    return Finding(
        VerdictKey.EVENTS_MISSING,
        Severity.CRITICAL if critical else Severity.WARNING,
        described(gaps),
        _step(facts, gaps),
        evidence={"gaps": [gap.document() for gap in gaps]},
    )


def _counted(facts: Facts, gap: Gap) -> Gap:
    """Return the gap with `events` set to the number of rows written since it began.

    A gap is a period whose rows may not have reached Kafka. One that has already ended is returned unchanged.
    """
    rows = gap.rows_until(facts.present.inserted)
    return gap if gap.ended_at is not None or rows is None else replace(gap, events=rows)


def _step(facts: Facts, gaps: list[Gap]) -> str:
    """Return the commands that republish the events which did not reach Kafka during the `gaps`.

    If rows are still being skipped, the first command fixes the cause. Otherwise more events would go missing
    after `outboxctl recover` has run.
    """
    causes = {gap.code for gap in gaps if gap.ended_at is None}
    if GapCode.PUBLICATION_MISSING in causes:
        return f"{APPLY} && {RECOVER}"
    unpublished = slot.table_not_published(facts) if GapCode.TABLE_NOT_PUBLISHED in causes else None
    return f"{unpublished.next_step} && {RECOVER}" if unpublished else RECOVER
