"""Report that the connected database is not the pipeline's database.

In that case no other rule runs, because advice meant for another database could cause damage.
"""

from __future__ import annotations

from outbox_connectors.findings import NextStep, Problem, Severity
from outbox_pipeline.connect import source_database
from outbox_pipeline.watch.estimates.facts import Facts
from outbox_pipeline.watch.rules import Effect, Setup, VerdictKind
from outbox_pipeline.watch.rules.figures import wal_figures
from outbox_pipeline.watch.rules.relay import relayed


@VerdictKind(
    "other_database",
    "table",
    "This is not the pipeline's database",
    Severity.CRITICAL,
    precedence=5,
    setups=Setup.OTHER_DATABASE,
    effect=Effect.UNVERIFIED,
)
def other_database(facts: Facts) -> Problem | None:
    reason = facts.sample.other_database
    if reason is None:
        return None
    cause = f"database {facts.names.database} is a copy or has been moved, so its events may not be delivered"
    explanation = (f"This was detected because {reason}",)
    return Problem(
        cause,
        NextStep(source_database.advice(relayed=relayed(facts))),
        details=wal_figures(facts),
        explanation=explanation,
    )
