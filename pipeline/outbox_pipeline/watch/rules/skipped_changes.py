"""Report misconfigurations that cause rows to be skipped.

For a slot without an outbox, this module also reports earlier losses (open gaps).
"""

from __future__ import annotations

from functools import lru_cache
from math import ceil

from outbox_connectors import checks
from outbox_connectors.checks.codes import Trait, has_trait
from outbox_connectors.connector.config_view import passes_filters, understands_filters
from outbox_connectors.definition import HEARTBEAT_SUFFIX
from outbox_connectors.findings import Finding, NextStep, Problem, Severity
from outbox_connectors.shared.text.quantities import some_of
from outbox_pipeline.database_checks.connector_checks import unpublished_tables
from outbox_pipeline.servers.postgres.positions import RECOVER
from outbox_pipeline.servers.state.gap_table import Gap, described
from outbox_pipeline.servers.state.scope import write_off_command
from outbox_pipeline.watch.estimates.facts import Facts
from outbox_pipeline.watch.past.arrivals import scope_of
from outbox_pipeline.watch.rules import Setup, rule_of, slot
from outbox_pipeline.watch.rules.arrivals import NAMES_IN_EVIDENCE, NO_RECORDS, overdue
from outbox_pipeline.watch.rules.next_steps import change_publication, identifier
from outbox_pipeline.watch.rules.slot_and_offset import remembered

_SNAPSHOT_OR_ACCEPT = (
    "the skipped changes cannot be read again. Take a new snapshot "
    "(see docs/how-to/existing/watch-debezium.md), "
    "then run this command to accept the loss. The snapshot will not include deleted rows. If you do not "
    "need the changes, you can accept the loss without a snapshot"
)


@rule_of("events_missing", Setup.TABLES | Setup.UNKNOWN)
def _gaps(facts: Facts) -> Problem | None:
    """Report the open gaps, unless the only evidence of a loss is the table statistics (NO_RECORDS)."""
    gaps = remembered(facts)
    return None if all(gap.code == NO_RECORDS for gap in gaps) else _diagnosis_of_gaps(facts, gaps)


@rule_of("events_unknown", Setup.TABLES)
def _earlier_changes_without_records(facts: Facts) -> Problem | None:
    """Warn about an earlier loss that is suggested by the table statistics but has not been proven.

    While a table's changes are still overdue, a rule in `arrivals` reports the loss instead.
    """
    gaps = remembered(facts)
    if [gap.code for gap in gaps] != [NO_RECORDS] or overdue(facts):
        return None
    return _diagnosis_of_gaps(facts, gaps)


def _diagnosis_of_gaps(facts: Facts, gaps: tuple[Gap, ...]) -> Problem:
    """Describe the gaps and the tables with missing records, and suggest a command to write them off."""
    # The statistics also counted the rows lost in a gap. Include them, or they would be reported next.
    tables = [entry for entry in facts.arrivals.tables if entry.rows or entry.tally.due][:NAMES_IN_EVIDENCE]
    names = [entry.table.name for entry in tables]
    counted = (
        f"Table statistics show changes to {some_of(names)} that have no record in Kafka" if names else ""
    )

    gaps_found = described(gaps)
    shown_at_ms = ceil(facts.sample.at * 1000)
    scope = [gap.scope for gap in gaps]
    scope += [scope_of(entry, shown_at_ms) for entry in tables]
    return Problem(
        gaps_found.summary,
        NextStep(_SNAPSHOT_OR_ACCEPT, (write_off_command(scope, "loss accepted"),)),
        {"gaps": [gap.document() for gap in gaps], "tables": names},
        reason=gaps_found.reason,
        explanation=(*gaps_found.explanation, counted),
    )


@rule_of("table_not_published", Setup.TABLES)
def _captured_tables(facts: Facts) -> Problem | None:
    """Report a table whose changes are skipped. This is only a warning if the table was never written to."""
    if facts.postgres is None or not facts.postgres.skipped or _publication_is_being_updated(facts):
        return None

    worst = max(facts.postgres.skipped, key=lambda skipped: bool(skipped.written))
    return Finding.of(
        worst.finding,
        code=worst.finding.code,
        severity=Severity.CRITICAL if worst.written else Severity.WARNING,
        evidence={"finding": worst.finding.code, "tables": some_of(list(worst.written))},
    )


def _publication_is_being_updated(facts: Facts) -> bool:
    """Return whether Debezium will update the publication to match its filters before it resumes reading."""
    config = (facts.connect.config if facts.connect else None) or {}
    reads = facts.slot is not None and facts.slot.active
    return config.get("publication.autocreate.mode") == "filtered" and not reads


@rule_of("table_not_published", Setup.OUTBOX)
def _partitions_of_the_outbox(facts: Facts) -> Problem | None:
    """Report outbox partitions that are published under their own names but excluded by the connector.

    Nothing is reported if the publication itself is at fault, or if the filters cannot be evaluated here.
    """
    postgres = facts.postgres
    config = facts.connect.config if facts.connect else None
    if postgres is None or postgres.outbox is None or postgres.publication is None or config is None:
        return None
    if postgres.publication.via_root or slot.table_not_published(facts) is not None:
        return None

    missed = [name for name in postgres.outbox.partitions if not passes_filters(config, name)]
    if not missed or not understands_filters(config):
        return None

    publication = facts.names.publication
    via_root = f"ALTER PUBLICATION {identifier(publication)} SET (publish_via_partition_root = true)"
    return Problem(
        f"publication {publication} sends rows under their partition names, but the connector does not "
        f"capture {some_of(missed)}",
        NextStep(
            "unless the connector captures partitions by name, change the publication to use the parent "
            "table's name. Then publish the rows that were skipped",
            (change_publication(facts.names, via_root), RECOVER),
        ),
        explanation=("Rows in these partitions are skipped without any error",),
    )


@rule_of("table_not_published", Setup.OUTBOX)
def _tables_beside_the_outbox(facts: Facts) -> Problem | None:
    """Warn about the connector's other tables, such as the outbox of a new tenant.

    This is never critical, because that would record a loss of the watched outbox's events.
    """
    if facts.postgres is None or slot.table_not_published(facts) or _publication_is_being_updated(facts):
        return None

    own = {facts.names.table, facts.names.table + HEARTBEAT_SUFFIX}
    for problem in facts.postgres.problems:
        if not own.issuperset(unpublished_tables(problem)):
            return Finding.of(
                problem, code=problem.code, severity=Severity.WARNING, evidence={"finding": problem.code}
            )
    return None


@rule_of("configuration_drift", Setup.OUTBOX)
def _router_is_bypassed(facts: Facts) -> Finding | None:
    """Report a predicate that makes rows bypass the event router.

    The check is skipped if the reconciliation covers every event, because it would then detect the loss.
    """
    status = facts.sample.reconciliation
    config = facts.connect.config if facts.connect else None
    if facts.sample.drift or status is None or status.covers_every_event or not config:
        return None
    if "topic.prefix" not in config or _rows_are_routed(facts, config["topic.prefix"]):
        return None
    return _predicate_mistake(tuple(config.items()))


def _rows_are_routed(facts: Facts, topic_prefix: str) -> bool:
    """Return whether the connector has written to the event topics, and never to the table's own topic."""
    used_topics = (facts.connect.used_topics if facts.connect else None) or ()
    end_offsets = (facts.kafka.own_totals() if facts.kafka else None) or {}
    if f"{topic_prefix}.{facts.names.table}" in used_topics or overdue(facts):
        return False
    return any(end_offsets.get(topic) for topic in used_topics)


@rule_of("configuration_drift", Setup.CONNECTOR)
def _router_does_not_fit(facts: Facts) -> Finding | None:
    """Report a column mismatch that will make the task fail at the next event.

    After the task has failed, `task_failed` reports the problem instead.
    """
    if facts.postgres is None or facts.connect is None or facts.sample.drift:
        return None
    if any(task.state == "FAILED" for task in facts.connect.tasks):
        return None
    return next((one for one in facts.postgres.problems if has_trait(one, Trait.ROUTER_COLUMN)), None)


@lru_cache(maxsize=1024)  # called for every sample of every connector
def _predicate_mistake(config: tuple[tuple[str, str], ...]) -> Finding | None:
    """Return a configuration's `predicate_pattern` finding, if any. `config` is a tuple so it is hashable."""
    findings = checks.check(dict(config), own_format=True)
    return next((finding for finding in findings if finding.code == "predicate_pattern"), None)
