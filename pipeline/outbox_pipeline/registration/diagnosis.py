"""Diagnose a newly registered connector that is not delivering changes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from outbox_connectors.checks.codes import Trait, has_trait
from outbox_connectors.connector.config_view import View
from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.connect import registration
from outbox_pipeline.connect.control import Target
from outbox_pipeline.registration.deployments import ConnectorDeployment
from outbox_pipeline.watch.estimates.facts import Facts
from outbox_pipeline.watch.rules import slot_progress
from outbox_pipeline.watch.rules.slot_progress import LET_CONNECT_CREATE

# The verdicts of status that explain why a task which is not FAILED has written no record.
STANDSTILLS = ("connector_down", "kafka_not_acking", "slot_missing")
# Those that explain why a task has not started. Debezium opens or creates its slot before it reports RUNNING.
_DELAYS_OF_THE_START = ("pinned_by_transaction", "slot_lost", "slot_foreign", "slot_taken", *STANDSTILLS)


def is_advice(finding: Finding) -> bool:
    """Return whether a finding is merely advisory and does not affect the outcome of the registration."""
    if finding.severity is Severity.WARNING:
        return finding.is_precaution or not has_trait(finding, Trait.INCOMPLETE)
    return finding.severity is Severity.OK


def diagnose(
    deployment: ConnectorDeployment,
    ask_status: Callable[[Target], StatusAnswer],
    options: Sequence[str],
    wait_seconds: float,
) -> Finding | None:
    """Run `outboxctl status` for a connector that has failed, is not delivering, or may lack a topic."""
    target, status, view = deployment.target, deployment.status, View(deployment.plan.config)
    if status is None or not view.reads_postgres:
        return None

    if status.failed:
        # A verdict such as slot_lost is more informative than the trace, unless it is about our own access.
        for finding in ask_status(target).findings:
            if finding.severity is Severity.CRITICAL and not finding.code.endswith("_unreachable"):
                return finding
        ask = outboxctl("status").with_options((*options, "--connector", target.name))
        return Finding(
            "the cause of the failure could not be determined",
            NextStep(commands=(ask,)),
            code="not_checked",
            severity=Severity.OK,
        )

    if status.state != "RUNNING" or wait_seconds < registration.SETTLED_SECONDS:
        return None
    if not registration.is_working(status):
        findings = ask_status(target).findings if view.streams else ()
        return next((finding for finding in findings if finding.code in _DELAYS_OF_THE_START), None)

    return None if target.pipeline else _of_running_task(deployment, ask_status)


def _of_running_task(
    deployment: ConnectorDeployment, ask_status: Callable[[Target], StatusAnswer]
) -> Finding | None:
    """Look for a task that is RUNNING, but retries an error or waits for a topic forever."""
    target, view = deployment.target, View(deployment.plan.config)
    if target.client.tracked_topics(target.name):
        may_need_topic = deployment.plan.changes and view.streams and not view.creates_topics
        return ask_status(target).uncreated_topics if may_need_topic else None

    answer = ask_status(target) if view.streams else StatusAnswer()
    for finding in answer.findings:
        if finding.code in STANDSTILLS:
            return finding

    if answer.uncreated_topics is not None:
        return answer.uncreated_topics
    if view.creates_topics:
        return None

    cause = "the connector has not written a record yet"
    explanation = ("If a topic is missing, the task will wait forever",)
    advice = (
        "make sure that the connector's topics exist or that the brokers create them automatically. "
        f"Alternatively, {LET_CONNECT_CREATE}"
    )
    return Finding(cause, NextStep(advice), explanation=explanation, code="not_checked", severity=Severity.OK)


@dataclass(frozen=True, slots=True)
class StatusAnswer:
    """The result of running `outboxctl status` for a connector."""

    findings: Sequence[Finding] = ()  # the verdict first
    uncreated_topics: Finding | None = None  # see `find_uncreated_topics`


def find_uncreated_topics(facts: Facts) -> Finding | None:
    """Report required topics that do not exist and will not be created automatically.

    `status` would not report the missing topic of an empty table.
    """
    missing = slot_progress.uncreated_topics(facts, facts.missing_table_topics())
    if missing is None or facts.kafka is None or facts.kafka.may_create_topics:
        return None
    return Finding(
        missing.summary,
        missing.next_step,
        explanation=missing.explanation,
        code="kafka_not_acking",
        severity=Severity.WARNING,
    )
