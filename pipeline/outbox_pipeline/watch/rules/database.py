"""Report the problems of a connector's database that no other verdict covers."""

from __future__ import annotations

from outbox_connectors.checks.codes import Trait, has_trait
from outbox_connectors.definition import Capture
from outbox_connectors.findings import Finding, Problem, Severity
from outbox_pipeline.database_checks.database_checks import LATE_PUBLICATION
from outbox_pipeline.database_checks.server import WRONG_SETTING
from outbox_pipeline.watch.estimates.facts import Facts
from outbox_pipeline.watch.rules import Effect, Setup, VerdictKind, connector, declared, rule_of, tables
from outbox_pipeline.watch.sources.sample import PostgresSample


@VerdictKind(
    "database_problem",
    "table",
    "The connector's database has a problem",
    Severity.CRITICAL,
    precedence=890,  # after the verdicts about delivery, because this one can last while events flow
    effect=Effect.WRITES_MAY_FAIL,
    setups=Setup.CONNECTOR,
)
def database_problem(facts: Facts) -> Problem | None:
    """Report the problems in the connector's database. The first problem sets the severity and next step."""
    if facts.postgres is None or facts.read_elsewhere:
        return None

    problems = [one for one in facts.postgres.problems if not _has_own_verdict(one, facts, facts.postgres)]
    if facts.postgres.lock is not None:
        problems = sorted([facts.postgres.lock, *problems], key=lambda one: -one.severity.rank)
    if not problems:
        return None

    first, *others = problems
    codes = [problem.code for problem in problems]
    return Finding.of(
        first.explained(*(f"Another problem: {other.headline}" for other in others)),
        code="database_problem",
        restates=tuple(codes),
        evidence={**first.evidence, "findings": codes},
    )


@rule_of("database_problem", Setup.RELAY)
def _locked_table(facts: Facts) -> Problem | None:
    """Report a locked table. The other causes of this verdict apply only to connectors."""
    lock = facts.postgres.lock if facts.postgres else None
    return lock and Finding.of(lock, code=lock.code, evidence={"findings": [lock.code]})


def _has_own_verdict(problem: Finding, facts: Facts, postgres: PostgresSample) -> bool:
    """Return whether another rule reports a problem in more detail."""
    if problem.code in ("publication_missing", LATE_PUBLICATION):
        # Without an outbox, that verdict waits until the connector has started once.
        return facts.names.capture is not Capture.TABLES or tables.publication_missing(facts) is not None
    if has_trait(problem, Trait.SKIPPED_TABLE):
        # This is table_not_published. But if no table is captured at all, that verdict is only a warning.
        return all(skipped.finding.code != "nothing_captured" for skipped in postgres.skipped)
    if problem.code == WRONG_SETTING or has_trait(problem, Trait.PRIVILEGE):
        is_slot_read = facts.slot is not None and facts.slot.active
        return not is_slot_read and connector.why_it_cannot_start(facts) is not None  # as connector_down
    return problem.code in declared() or has_trait(problem, Trait.ROUTER_COLUMN)  # configuration_drift
