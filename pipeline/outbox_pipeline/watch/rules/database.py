"""Report the problems of a connector's database that no other verdict covers."""

from __future__ import annotations

from outbox_connectors.definition import Capture
from outbox_connectors.findings import Severity
from outbox_pipeline.database_checks.connector_checks import ROUTER_COLUMN_CODES, SKIPPED_TABLE_CODES
from outbox_pipeline.database_checks.database_checks import LATE_PUBLICATION
from outbox_pipeline.database_checks.server import WRONG_SETTING
from outbox_pipeline.watch.estimates.facts import Facts
from outbox_pipeline.watch.rules import (
    Diagnosis,
    Effect,
    Setup,
    VerdictKind,
    connector,
    declared,
    rule_of,
    tables,
)
from outbox_pipeline.watch.rules.privileges import PRIVILEGE_CODES
from outbox_pipeline.watch.sources.sample import PostgresSample
from outbox_pipeline.watch.verdict import rank


@VerdictKind(
    "database_problem",
    "table",
    "The connector's database has a problem",
    Severity.CRITICAL,
    precedence=890,  # after the verdicts about delivery, because this one can last while events flow
    effect=Effect.WRITES_MAY_FAIL,
    setups=Setup.CONNECTOR,
)
def database_problem(facts: Facts) -> Diagnosis | None:
    """Report the problems in the connector's database. The first problem sets the severity and next step."""
    if facts.postgres is None or facts.read_elsewhere:
        return None

    covered = _codes_of_other_verdicts(facts, facts.postgres)
    problems = [problem for problem in facts.postgres.problems if problem.code not in covered]
    if facts.postgres.lock is not None:
        problems = sorted([facts.postgres.lock, *problems], key=lambda one: -rank(one.severity))
    if not problems:
        return None

    first, *others = problems
    cause = first.cause
    for other in others:
        cause += f". Another problem: {other.summary}"
    evidence = {**first.evidence, "findings": [problem.code for problem in problems]}
    return Diagnosis(cause, first.next_step, evidence, first.severity, is_precaution=first.is_precaution)


@rule_of("database_problem", Setup.RELAY)
def _locked_table(facts: Facts) -> Diagnosis | None:
    """Report a locked table. The other causes of this verdict apply only to connectors."""
    lock = facts.postgres.lock if facts.postgres else None
    return Diagnosis(lock.cause, lock.next_step, {"findings": [lock.code]}, lock.severity) if lock else None


def _codes_of_other_verdicts(facts: Facts, postgres: PostgresSample) -> set[str]:
    """Return the codes of the problems that are reported in more detail by other rules."""
    codes = {*declared(), *ROUTER_COLUMN_CODES}  # such as slot_lost; the columns are configuration_drift

    if facts.names.capture is Capture.TABLES and tables.publication_missing(facts) is None:
        codes.discard("publication_missing")  # that verdict waits until the connector has started once
    else:
        codes.add(LATE_PUBLICATION)

    # These are table_not_published. But if no table is captured at all, that verdict is only a warning.
    if all(skipped.finding.code != "nothing_captured" for skipped in postgres.skipped):
        codes |= SKIPPED_TABLE_CODES

    is_slot_read = facts.slot is not None and facts.slot.active
    if not is_slot_read and connector.why_it_cannot_start(facts):  # connector_down or slot_missing
        codes |= {WRONG_SETTING, *PRIVILEGE_CODES}
    return codes
