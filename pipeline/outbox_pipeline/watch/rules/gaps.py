"""Report gaps: periods whose outbox rows may be missing from Kafka because of an earlier failure."""

from __future__ import annotations

from dataclasses import replace

from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_pipeline.ids.gaps import Gap, described
from outbox_pipeline.servers.positions import RECOVERY
from outbox_pipeline.watch.facts import Facts
from outbox_pipeline.watch.rules import arrival, slot
from outbox_pipeline.watch.rules.divergence import remembered
from outbox_pipeline.watch.verdict import VerdictKey


def events_missing(facts: Facts) -> Finding | None:
    """Report the periods in which outbox events may have been lost on their way to Kafka.

    A period is reported until an audit finds all of its events in Kafka.
    """
    gaps = [gap for gap in (_counted(facts, gap) for gap in remembered(facts)) if not gap.empty]
    if not gaps:
        return None
    critical = any(gap.severity is Severity.CRITICAL for gap in gaps)
    return Finding(
        VerdictKey.EVENTS_MISSING,
        Severity.CRITICAL if critical else Severity.WARNING,
        described(gaps),
        _step(facts),
        evidence={"gaps": [gap.document() for gap in gaps]},
    )


def _counted(facts: Facts, gap: Gap) -> Gap:
    """Return `gap` with its `events` field set to the number of outbox rows written during the gap.

    A gap is a period in which events may have been lost. If the gap has already ended, or the number
    is unknown, `gap` is returned unchanged.
    """
    rows = gap.rows_until(facts.present.inserted)
    return gap if gap.ended_at is not None or rows is None else replace(gap, events=rows)


def _step(facts: Facts) -> NextStep:
    """Return the step that republishes the events that never reached Kafka.

    While the table, the publication or the connector is still wrong, new events are being lost too, and
    `outboxctl recover` may refuse to run. The step then repairs that first.
    """
    for rule in (slot.table_missing, slot.publication_missing, slot.table_not_published):
        if (cause := rule(facts)) is not None:
            return cause.next_step
    return arrival.restore(facts, lost=True) if facts.sample.drift else RECOVERY
