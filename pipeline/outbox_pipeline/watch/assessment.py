"""Apply every rule to the facts and choose the most severe finding as the verdict."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain

from outbox_connectors.definition import Capture
from outbox_connectors.findings import Detail, Finding, NextStep, Severity
from outbox_connectors.shared.service import background_thread
from outbox_connectors.shared.text.formatting import duration, size
from outbox_connectors.shared.text.shell import outboxctl, sentence
from outbox_pipeline.connect.client import OFFSET_NOT_OFFERED
from outbox_pipeline.connect.source_database import NOT_CHECKED
from outbox_pipeline.servers.kafka import GIVE_ADDRESS, UNKNOWN_ADDRESS
from outbox_pipeline.servers.postgres.positions import RECOVER
from outbox_pipeline.servers.postgres.shell_commands import for_standby
from outbox_pipeline.watch.estimates.facts import Facts, facts_of
from outbox_pipeline.watch.past.history import Bucket, History, remember
from outbox_pipeline.watch.past.trend import TrendPoint, extended
from outbox_pipeline.watch.rules import (
    Effect,
    Setup,
    arrivals,
    connector,
    declared,
    delivery,
    figures,
    groups,
    pins,
    relay,
    rules_in,
    slot,
    tables,
)
from outbox_pipeline.watch.sources.optional_functions import FUNCTIONS
from outbox_pipeline.watch.sources.sample import IDENTITY, Sample
from outbox_pipeline.watch.thresholds import Thresholds
from outbox_pipeline.watch.verdict import UnreachableSource, Verdict

CHANGES_KEPT = 50
RIGHT_NOW = "right now"  # the label of `Verdict.present_state` among the details of a precaution


@dataclass(frozen=True, slots=True)
class Assessment:
    """The facts derived from a sample, together with the resulting verdict."""

    facts: Facts
    verdict: Verdict
    trend: tuple[TrendPoint, ...] = ()  # for the charts
    shards: tuple[Assessment, ...] = ()  # one per shard if there are several; `facts` is the worst shard's
    buckets: tuple[Bucket, ...] = ()  # the history of the WAL, for forecasts about other slots

    @property
    def nothing_seen(self) -> bool:
        """Whether every queried server was unreachable or denied access. False if none was queried."""
        sample = self.facts.sample
        answers = (sample.postgres, sample.connect, sample.kafka, sample.destination)
        asked = [answer for answer in answers if answer is not None]
        return bool(asked) and len(sample.unreachable) == len(asked)


@dataclass(slots=True)
class Assessor:
    """Assesses successive samples of one slot, taking the earlier samples into account.

    `note_gaps` adds the open gaps to the facts. The usual implementation, `GapMemory.record_gaps`, also
    stores new gaps in PostgreSQL or in files, and may query Kafka. Apart from that, `step` uses no clock and
    no I/O.
    """

    thresholds: Thresholds
    history: History = field(default_factory=History)
    note_gaps: Callable[[Facts], Facts] = lambda facts: facts
    extends_trend: bool = False
    _previous: Verdict | None = field(default=None, init=False)

    def step(self, sample: Sample) -> Assessment:
        """Add the sample to the history, derive the facts, record any gaps, and choose the verdict.

        This replaces `self.history`. If a server has just failed to respond for the first time, the previous
        verdict is kept if it is more severe.
        """
        past = remember(self.history, sample)
        facts = self.note_gaps(facts_of(past, sample, self.thresholds))

        if self.extends_trend:
            now, lags = facts.present, {group.group.name: group.lag for group in facts.groups}
            point = TrendPoint(now.at, facts.retained, now.inserted, now.produced, lags)
            past = replace(past, trend=extended(past.trend, point))
        self.history = replace(past, arrivals=facts.arrivals)  # a write-off may have changed them

        verdict = _unless_unseen(verdict_of(facts), self._previous, facts)
        self._previous = verdict
        return Assessment(facts, verdict, past.trend, buckets=past.buckets)


def _unless_unseen(verdict: Verdict, previous: Verdict | None, facts: Facts) -> Verdict:
    """Keep a more severe `previous` verdict when a server fails to respond for the first time.

    The earlier problem may still exist. If the server fails to respond again, it is reported as unreachable.
    """
    missed_once = any(facts.unreachable(server.source) is None for server in verdict.unreachable)
    if missed_once and previous is not None and previous.severity.rank > verdict.severity.rank:
        return replace(previous, unreachable=verdict.unreachable)
    return verdict


def _setup_of(facts: Facts) -> Setup:
    if facts.names.capture is not Capture.OUTBOX:
        return Setup.TABLES if facts.names.capture is Capture.TABLES else Setup.UNKNOWN
    if facts.sample.other_database is not None:
        return Setup.OTHER_DATABASE
    if relay.relayed(facts):
        return Setup.RELAY
    # The "others" are this pipeline's slots, created for a different shard count than the definition's.
    return Setup.OTHER_SHARDS if slot.others_are_live(facts) else Setup.OUTBOX


def findings_of(facts: Facts) -> list[Finding]:
    """Run the rules, and return their findings without the redundant ones, most severe first."""
    results = (rule(facts) for _, rule in rules_in(_setup_of(facts)))
    findings = [finding for finding in results if finding is not None]
    findings = pins.without_explained(findings)  # this can drop only `time_running_out`

    hidden: set[str] = set()
    for finding in findings:
        hidden.update(declared()[finding.code].hides)
    findings = [finding for finding in findings if finding.code not in hidden]
    if not comparing(findings):
        findings = [finding for finding in findings if finding.code != "reconciliation_stale"]

    # The sort is stable, so it keeps the precedence among equals.
    return sorted(findings, key=lambda finding: (-finding.severity.rank, finding.is_precaution))


def comparing(findings: Iterable[Finding]) -> bool:
    """Return False if any finding prevents events from being delivered or verified."""
    return not any(Effect.UNVERIFIED in declared()[finding.code].effect for finding in findings)


def verdict_of(facts: Facts) -> Verdict:
    """Run the rules and build a verdict from the most severe finding. Any other problems are attached."""
    findings = findings_of(facts)
    unreachable = facts.sample.unreachable
    if relay.relayed(facts):
        findings.append(relay.in_order(facts))
        unreachable = tuple(server for server in unreachable if server.source != "connect")
    else:
        findings.append(_in_order(facts))

    present_state = None
    if findings[0].is_precaution and Effect.WRITES_MAY_FAIL not in declared()[findings[0].code].effect:
        present_state = next(finding for finding in findings if not finding.is_precaution)
        details = (Detail(RIGHT_NOW, present_state.headline), *findings[0].details)
        findings[0] = replace(findings[0], details=details)

    # `address` adds the pipeline's options to each command, and replaces commands that do not apply to it.
    first, *others = (
        replace(finding, next_step=facts.names.target.address(_with_prerequisite(finding.next_step, facts)))
        for finding in _without_repeated_details(findings)
    )
    warnings, blind_spots = tuple(_warnings(facts)), tuple(_blind_spots(facts))
    is_untroubled = first.severity is Severity.OK or first.is_precaution
    return Verdict.of(
        first,
        code=first.code,
        restates=first.restates,
        findings=tuple(finding for finding in others if finding.code not in delivery.NO_FAULT),
        unreachable=unreachable,
        notes=(*warnings, *blind_spots, *_notes(facts)),
        seconds_left=facts.left,
        catch_up_seconds=facts.eta if first.code == "catching_up" else None,
        present_state=present_state,
        caveats=warnings + blind_spots if is_untroubled else warnings,
    )


def _with_prerequisite(step: NextStep, facts: Facts) -> NextStep:
    """Add a step's prerequisites, such as connecting to the primary or preparing for a recovery."""
    if facts.on_standby:
        step = for_standby(step)

    status = facts.sample.reconciliation
    if status is None or not status.before_recovery or RECOVER not in step.commands:
        return step
    return replace(step, advice=sentence("first {}. Then {}", status.before_recovery, step.advice))


def _without_repeated_details(findings: list[Finding]) -> Iterator[Finding]:
    shown: set[Detail] = set()
    for finding in findings:
        new = tuple(detail for detail in finding.details if detail not in shown)
        shown.update(new)
        yield replace(finding, details=new)


def _in_order(facts: Facts) -> Finding:
    if facts.read_elsewhere:
        cause = "this server is a standby with a usable copy of the slot"
        explanation = ("delivery is not checked here",)
        return Finding(
            cause,
            NextStep("watch the primary"),
            explanation=explanation,
            code="unverified",
            severity=Severity.OK,
        )
    if facts.names.capture is not Capture.OUTBOX:
        return tables.in_order(facts)

    waiting = "slot not seen"
    if facts.unconfirmed is not None:
        waiting = f"{size(facts.unconfirmed)} of WAL unconfirmed"
    flow = [figures.insert_rate(facts, "rows")] if facts.insert_rate is not None else []
    flow.append(waiting)
    if facts.sample.canary_seconds is not None:
        flow.append(f"heartbeat arrives in {facts.sample.canary_seconds * 1000:.0f} ms")

    quiet = facts.confirmed_still >= facts.thresholds.idle and not facts.waiting.written
    idle = f"nothing was written to the outbox for {duration(facts.confirmed_still)}, {waiting}"
    return delivery.in_order(facts, ", ".join(flow), idle if quiet else None)


def _warnings(facts: Facts) -> Iterator[str]:
    """Yield the notes that are shown with every verdict, such as a recent failover."""
    sample = facts.sample
    yield from facts.notes
    if facts.postgres is not None and facts.postgres.lock_holder is not None:
        yield (
            f"a session of {facts.postgres.lock_holder} holds the pipeline's lock; "
            "other commands that change the pipeline wait until it is released"
        )
    if connector.may_be_frozen(facts):
        yield (
            "either the slot's reader has stopped sending status updates, or its clock is behind. "
            "The next samples will identify the cause"
        )
    if facts.connect is not None and facts.connect.too_old:
        yield facts.connect.too_old
    if sample.identity_problem and sample.other_database is None:
        yield f"{NOT_CHECKED}: {sample.identity_problem}"
    elif facts.postgres is not None and IDENTITY in facts.postgres.server.unknown:
        yield f"{NOT_CHECKED}: this session cannot call {FUNCTIONS[IDENTITY]}"
    if sample.disk.problem:
        yield sample.disk.problem
    if sample.reconciliation and sample.reconciliation.started_over:
        yield f"the comparison with Kafka has started over: {sample.reconciliation.started_over}"


def _blind_spots(facts: Facts) -> Iterator[str]:
    """Yield notes about losses that could go undetected. The notes are shown only if there is no fault."""
    of_publisher = (connector.unknown_holder, connector.tolerated_errors, arrivals.unknown_topics)
    for check in (*of_publisher, groups.unchecked_dead_letters, groups.unread_positions):
        if note := check(facts):
            yield note
    if facts.postgres is not None and facts.postgres.why_not_checked:
        yield f"the connector was not checked against its database: {facts.postgres.why_not_checked}"
    yield from facts.destination.notes
    if facts.names.capture is Capture.TABLES and facts.sample.kafka is None:
        yield f"the topics were not checked, because {UNKNOWN_ADDRESS}: {GIVE_ADDRESS}"


def _notes(facts: Facts) -> Iterator[str]:
    """Yield notes about the setup, which are shown only by `doctor` and in the JSON output."""
    sample = facts.sample
    if facts.connect is not None and not facts.connect.offset_known:
        has_failed = connector.task_failed(facts) is not None
        yield "the stored offset cannot be read" if has_failed else OFFSET_NOT_OFFERED
    if facts.connect is not None and facts.connect.rivals is None:
        yield (
            f"could not check whether another connector reads slot {facts.names.slot}, because "
            "Kafka Connect does not let this user list the connectors"
        )

    if not relay.relayed(facts):
        if sample.why_foreign and not sample.drift:
            effect = f"{outboxctl('watch')} only monitors this connector and sends no heartbeats for it"
            yield f"{sample.why_foreign}: {effect}"
        elif sample.why_no_heartbeat:
            yield f"no heartbeat is sent: {sample.why_no_heartbeat}"

    if facts.postgres is not None and not facts.postgres.server.monitor:
        yield (
            "without pg_monitor, this role cannot see the size of pg_wal, the age of transactions or the "
            "connector's status updates. To fix this, GRANT pg_monitor to the role"
        )
    elif facts.postgres is not None and (unknown := facts.postgres.server.unknown):
        functions = ", ".join(FUNCTIONS[figure] for figure in unknown)
        yield f"some figures are unknown, because this server does not offer {functions}"


def without_connect(of_slot: Assessment, outage: UnreachableSource, *, is_its_slot: bool) -> Assessment:
    """Build an assessment from the slot alone, for use when Kafka Connect cannot be reached.

    The verdict is `connect_unreachable`, and includes the slot's measurements. It is critical if the verdict
    in `of_slot` is critical. `is_its_slot` is True if the slot is known to belong to the connector, for
    example because the user specified it.
    """
    facts, verdict = of_slot.facts, of_slot.verdict
    state = "is still in use" if facts.slot and facts.slot.active else "has no reader"
    cause = "Kafka Connect cannot be reached"
    if facts.slot is not None:
        cause += f", and slot {facts.slot.name} {state}"
    doubt = "" if is_its_slot else "This is the slot most at risk, but it may belong to another connector"

    explained = {"connector_down", *delivery.NO_FAULT}
    verdict = replace(
        verdict,
        code="connect_unreachable",
        restates=(),
        severity=verdict.severity.at_least(Severity.WARNING),
        summary=cause,
        reason="",
        explanation=(doubt,),
        next_step=NextStep(outage.remedy or "start the Connect worker"),
        evidence={"slot_is_known": is_its_slot},
        details=(*figures.wal_figures(facts), Detail("error", outage.reason)),
        is_precaution=False,
        present_state=None,
        findings=tuple(finding for finding in verdict.all_findings if finding.code not in explained),
        unreachable=(outage, *verdict.unreachable),
    )
    return replace(of_slot, verdict=verdict)


def assess_all(shards: Sequence[Callable[[], Assessment]]) -> Assessment:
    """Assess all shards concurrently and combine the results.

    Each callable samples the servers and may store gaps. The first runs in the calling thread, which then
    waits for the others without a time limit.
    """
    others = [background_thread.start(assess) for assess in shards[1:]]
    return combine([shards[0](), *(other.result() for other in others)])


def combine(answers: Sequence[Assessment]) -> Assessment:
    """Merge the assessments of a pipeline's shards, using the most urgent as the base. Performs no I/O."""
    if len(answers) == 1:
        return answers[0]

    ranked = sorted(answers, key=lambda answer: _urgency(answer.verdict))
    verdicts = tuple(answer.verdict for answer in answers)
    first, *others = chain.from_iterable(answer.verdict.all_findings for answer in ranked)

    # Report each problem once, using the message of its most urgent finding.
    by_code = {first.code: _with_shard_numbers(first, verdicts)}
    for finding in sorted(others, key=_urgency):
        if finding.severity is not Severity.OK and finding.code not in by_code:
            by_code[finding.code] = _with_shard_numbers(finding, verdicts)

    unreachable: dict[str, UnreachableSource] = {}
    notes: list[str] = []
    caveats: list[str] = []
    for shard in verdicts:
        unreachable |= {server.source: server for server in shard.unreachable}
        notes += shard.notes
        caveats += shard.caveats

    verdict = replace(
        ranked[0].verdict,
        summary=by_code.pop(first.code).summary,
        findings=tuple(by_code.values()),
        unreachable=tuple(unreachable.values()),
        notes=tuple(dict.fromkeys(notes)),
        caveats=tuple(dict.fromkeys(caveats)),
        shards=verdicts,
    )
    return replace(ranked[0], verdict=verdict, shards=tuple(answers))


def _urgency(finding: Finding) -> tuple[int, bool, int]:
    """Return a key that sorts the most urgent finding first."""
    kind = declared()[finding.code]
    precedence = -1 if kind.setups is Setup.RELAY else kind.precedence  # a relay serves all shards
    return -finding.severity.rank, finding.is_precaution, precedence


def _with_shard_numbers(finding: Finding, verdicts: Sequence[Verdict]) -> Finding:
    """Prefix the summary with the numbers of the affected shards, unless all shards are affected."""
    numbers = []
    for shard_number, verdict in enumerate(verdicts, 1):
        if any(other.code == finding.code for other in verdict.all_findings):
            numbers.append(str(shard_number))
    if len(numbers) == len(verdicts):
        return finding

    noun = "shard" if len(numbers) == 1 else "shards"
    return finding.introduced(f"{noun} {', '.join(numbers)} of {len(verdicts)}: ")


@dataclass(frozen=True, slots=True)
class Remarks:
    """The additional findings displayed with a verdict. The JSON output and metrics list all findings."""

    same_cause: str  # the headlines of the findings that the verdict explains; empty if there are none
    findings: tuple[Finding, ...]  # the other faults
    unreachable: tuple[UnreachableSource, ...]  # unreachable servers that no finding mentions


def remarks(verdict: Verdict) -> Remarks:
    """Return the findings to display with a verdict. Findings with the same cause share one line."""
    # A server that rejects our credentials is running, so it is neither a cause nor an effect of an outage.
    refused = {f"{server.source}_unreachable" for server in verdict.unreachable if server.refused}
    explained = frozenset() if verdict.key in refused else declared()[verdict.key].explains - refused

    faults = [finding for finding in verdict.findings if finding.severity is not Severity.OK]
    codes = [fault.code for fault in faults]
    reported = (verdict.key, *codes)
    unreported = [server for server in verdict.unreachable if f"{server.source}_unreachable" not in reported]
    return Remarks(
        same_cause=". ".join(declared()[code].headline for code in codes if code in explained),
        findings=tuple(fault for fault in faults if fault.code not in explained),
        unreachable=tuple(unreported),
    )


@dataclass(frozen=True, slots=True)
class VerdictChange:
    """A new verdict or severity, and when it was reached (epoch seconds)."""

    at: float
    verdict: Verdict


@dataclass(frozen=True, slots=True)
class WatchCounts:
    """Activity counters of a running `outboxctl watch` process."""

    pipeline: str = ""
    samples: int = 0
    sample_seconds: float = 0.0  # how long the last sample and its assessment took
    heartbeats: int = 0
    failed_heartbeats: int = 0
    restarts: int = 0
    refused_restarts: int = 0
    maintenance_failures: int = 0
    maintenance_failures_in_a_row: int = 0
    last_maintenance_at: float | None = None  # epoch seconds


class AssessmentLog:
    """Holds the latest assessment, the recent verdict changes and the activity counters.

    Only one thread may call `step`. Any thread may read the attributes, because they are replaced rather than
    mutated.
    """

    def __init__(self, assess: Callable[[], Assessment], clock: Callable[[], float] = time.monotonic) -> None:
        self._assess, self._clock = assess, clock
        self.answer: Assessment | None = None
        self.changes: tuple[VerdictChange, ...] = ()  # of verdict or severity, oldest first
        self.counts = WatchCounts()  # sample counters only; `RunningWatch.counts` adds the rest
        self._sampled_at = float("-inf")

    def step(self) -> Assessment:
        """Call `assess`, then store and return its result. If `assess` raises, the state is unchanged."""
        began = self._clock()
        answer = self._assess()
        self._sampled_at, counts = began, self.counts

        changed = self.answer is None or self.answer.verdict.key != answer.verdict.key
        if changed or self.changes[-1].verdict.severity is not answer.verdict.severity:
            change = VerdictChange(answer.facts.sample.at, answer.verdict)
            self.changes = (*self.changes, change)[-CHANGES_KEPT:]

        seconds = self._clock() - began
        self.counts = replace(counts, samples=counts.samples + 1, sample_seconds=seconds)
        self.answer = answer  # set last, so that other threads never see it before its age and change
        return answer

    def age(self) -> float:
        """Return the seconds since the last sample was begun, or infinity if there has been none."""
        return self._clock() - self._sampled_at
