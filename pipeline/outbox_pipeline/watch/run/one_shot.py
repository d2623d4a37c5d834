"""Assess a pipeline once, and save the sample history for the next command to use."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from outbox_connectors.findings import Severity
from outbox_pipeline.reconciliation import hanging_transactions
from outbox_pipeline.watch.assessment import Assessment, Assessor, comparing
from outbox_pipeline.watch.estimates.facts import Facts
from outbox_pipeline.watch.past import history
from outbox_pipeline.watch.past.history import History
from outbox_pipeline.watch.past.points import Point
from outbox_pipeline.watch.rules import arrivals, connector, delivery, kafka_transactions
from outbox_pipeline.watch.sources.sample import PostgresSample
from outbox_pipeline.watch.sources.sampling import Sampler
from outbox_pipeline.watch.thresholds import Thresholds

SILENCE_SECONDS = 2.5  # a server that does not respond for this long is considered unreachable
FRESH_SECONDS = 60.0  # one sample is enough if the last command took one within this time
REPLY_POLL_SECONDS = 2.0
# Waiting can clear these findings, because late records arrive and heartbeats advance an idle slot.
_ENDED_BY_WAITING = frozenset({"events_missing", "heartbeat_missing"})


def look(
    sampler: Sampler,
    thresholds: Thresholds,
    *,
    interval_seconds: float,
    history_file: Path | None,
    sleep: Callable[[float], None],
    note_gaps: Callable[[Facts], Facts] = lambda facts: facts,
    wait_seconds: float = 0.0,
    clock: Callable[[], float] = time.monotonic,
) -> Assessment:
    """Assess a pipeline's health once, from two samples taken `interval_seconds` apart.

    `history_file` stores samples between runs. A recent sample from that file can serve as the first sample,
    unless a server has stopped responding in the meantime. New samples are saved to the file if possible. The
    second sample is skipped if the first sample took too long or PostgreSQL did not respond.

    The function waits longer in the following cases, unless `wait_seconds` is 0:

    - Some rows are unverified and no finding explains why. The reconciliation runs for up to `wait_seconds`,
      and a final sample is taken.
    - The slot's reader may be frozen, or a table's latest rows have no record yet. Sampling continues for
      about `wait_seconds`.
    - A command is about to be suggested. Confirming that this is the pipeline's database can take up to
      `wait_seconds`.
    - A Kafka transaction is overdue. It is observed until it completes or can be reported as hanging.

    This function is not read-only. If permitted, the reconciliation stores its checkpoint, and commits
    heartbeats during the extra wait. `note_gaps` is called to store the gaps of each sample.
    """
    assessor = Assessor(thresholds, history.load(history_file) if history_file else History(), note_gaps)
    began = clock()
    sample = sampler.take(silence_seconds=SILENCE_SECONDS + sampler.login_seconds)
    was_quick = clock() - began < SILENCE_SECONDS + sampler.login_seconds

    # Rates need two samples. The previous command's sample may serve as the first.
    newest = assessor.history.points[-1] if assessor.history.points else Point(at=0.0)
    is_recent = interval_seconds <= sample.at - newest.at <= FRESH_SECONDS
    has_new_outage = any(server.source not in newest.unreachable for server in sample.unreachable)
    assessment = assessor.step(sample)
    # Earlier samples are discarded after a change such as a new slot.
    needs_second_sample = not is_recent or has_new_outage or not assessment.facts.past
    if needs_second_sample and isinstance(sample.postgres, PostgresSample) and was_quick:
        sleep(interval_seconds)
        sample = sampler.take(silence_seconds=SILENCE_SECONDS)
        assessment = assessor.step(sample)

    # A command must not be advised for a database that is not the pipeline's.
    # `settle` returns True if the connector reads another database, which the next sample then shows.
    if assessment.verdict.next_step.commands and sampler.identity and sampler.identity.settle(wait_seconds):
        assessment = assessor.step(sampler.take(silence_seconds=SILENCE_SECONDS))

    # A silent reader and tables that await their records share one time limit.
    deadline = clock() + wait_seconds + interval_seconds
    while wait_seconds and connector.may_be_frozen(assessment.facts) and clock() < deadline:
        sleep(REPLY_POLL_SECONDS)
        assessment = assessor.step(sampler.take(silence_seconds=SILENCE_SECONDS))
    awaited = arrivals.awaited(assessment.facts) if wait_seconds else set()
    while awaited and _is_untroubled(assessment) and clock() < deadline:
        sleep(REPLY_POLL_SECONDS)
        assessment = assessor.step(sampler.take(silence_seconds=SILENCE_SECONDS))
        awaited &= arrivals.awaited(assessment.facts)

    if wait_seconds and sampler.reconciliation is not None and _is_undecided(assessment):
        allowed = sample.heartbeat_allowed is True and sample.why_foreign is None
        may_send_heartbeat = allowed and assessment.facts.slot is not None
        sampler.reconciliation.settle(wait_seconds, send_heartbeats=may_send_heartbeat)
        assessment = assessor.step(sampler.take(silence_seconds=SILENCE_SECONDS))

    deadline = clock() + hanging_transactions.OBSERVED_SECONDS + REPLY_POLL_SECONDS
    while wait_seconds and kafka_transactions.may_hang(assessment.facts) and clock() < deadline:
        sleep(REPLY_POLL_SECONDS)
        assessment = assessor.step(sampler.take(silence_seconds=SILENCE_SECONDS))

    if history_file is not None:
        with suppress(OSError):
            history.save(history_file, assessor.history)
    return assessment


def _is_untroubled(assessment: Assessment) -> bool:
    return assessment.verdict.severity is Severity.OK or assessment.verdict.is_precaution


def _is_undecided(assessment: Assessment) -> bool:
    """Return whether waiting for the reconciliation can change the verdict."""
    status, findings = assessment.facts.sample.reconciliation, assessment.verdict.all_findings
    critical = {finding.code for finding in findings if finding.severity is Severity.CRITICAL}
    if status is None or status.unavailable or critical - _ENDED_BY_WAITING or not comparing(findings):
        return False
    if assessment.facts.postgres is not None and assessment.facts.postgres.lock is not None:
        return False
    return bool(status.in_flight or status.awaited) or not delivery.is_current(assessment.facts)
