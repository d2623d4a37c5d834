"""Apply every rule to the facts and choose the most severe finding as the verdict.

Among findings of equal severity, a cause takes precedence over its effects.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from outbox_connectors.definition import Capture
from outbox_connectors.findings import Finding, Severity
from outbox_pipeline.watch.estimates.facts import Facts, facts_of
from outbox_pipeline.watch.past.history import History, remember
from outbox_pipeline.watch.past.trend import TrendPoint
from outbox_pipeline.watch.rules import (
    Effect,
    Setup,
    connector,
    declared,
    delivery,
    groups,
    pins,
    relay,
    rules_in,
    slot,
    tables,
    time_left,
    waiting,
)
from outbox_pipeline.watch.rules.formatting import duration, number, size
from outbox_pipeline.watch.sources.sample import PostgresSample, Sample
from outbox_pipeline.watch.thresholds import Thresholds
from outbox_pipeline.watch.verdict import Unseen, Verdict, rank


def assess(history: History, sample: Sample, thresholds: Thresholds) -> Verdict:
    """Return the verdict for a new sample, which must not be in `history` yet.

    The same input always gives the same verdict.
    """
    return verdict_of(facts_of(remember(history, sample), sample, thresholds))


@dataclass(frozen=True, slots=True)
class Assessment:
    """The facts derived from a sample, together with the resulting verdict."""

    facts: Facts
    verdict: Verdict
    trend: tuple[TrendPoint, ...] = ()  # for the charts
    shards: tuple[Assessment, ...] = ()  # one per shard if there are several; `facts` is the worst shard's

    @property
    def nothing_seen(self) -> bool:
        """Whether none of the sampled servers answered."""
        sample = self.facts.sample
        asked = [
            seen
            for seen in (sample.postgres, sample.connect, sample.kafka, sample.destination)
            if seen is not None
        ]
        return bool(asked) and len(sample.unseen) == len(asked)


def _setup_of(facts: Facts) -> Setup:
    if facts.names.capture is not Capture.OUTBOX:
        return Setup.TABLES if facts.names.capture is Capture.TABLES else Setup.UNKNOWN
    if relay.relayed(facts):
        return Setup.RELAY
    return Setup.OTHER_SHARDS if slot.others_are_live(facts) else Setup.OUTBOX


def findings_of(facts: Facts) -> list[Finding]:
    """Run the rules, and return their findings without the redundant ones, most severe first."""
    findings = [found for _, rule in rules_in(_setup_of(facts)) if (found := rule(facts)) is not None]
    findings = pins.without_explained(findings)
    hidden = {key for finding in findings for key in declared()[finding.code].hides}
    findings = [finding for finding in findings if finding.code not in hidden]
    if not comparing(findings):
        findings = [finding for finding in findings if finding.code != "proof_stale"]
    return sorted(findings, key=lambda finding: -rank(finding.severity))  # stable: keeps the precedence


def comparing(findings: list[Finding]) -> bool:
    """Return whether none of the findings keeps events from being delivered and compared."""
    return not any(Effect.NO_PROOF in declared()[finding.code].effect for finding in findings)


def verdict_of(facts: Facts) -> Verdict:
    """Return the most severe finding as the pipeline's verdict.

    If findings are equally severe, the earlier rule wins.
    """
    by_relay, findings = relay.relayed(facts), findings_of(facts)
    findings.append(relay.in_order(facts) if by_relay else _in_order(facts))
    findings = _said_once(_said_once(findings, waiting(facts)), time_left(facts))
    first, *others = (replace(one, next_step=facts.names.target.address(one.next_step)) for one in findings)
    return Verdict(
        key=first.code,
        severity=first.severity,
        cause=first.cause,
        next_step=first.next_step,
        evidence=first.evidence,
        findings=tuple(finding for finding in others if finding.code not in ("healthy", "idle", "unproven")),
        unseen=tuple(u for u in facts.sample.unseen if not (by_relay and u.source == "connect"))
        + _unseen_webhooks(facts),
        notes=facts.notes
        + _unseen_holder(facts)
        + _no_tick(facts)
        + groups.notes(facts)
        + facts.destination.notes
        + _missing_rights(facts.postgres),
        seconds_left=facts.left,
        catch_up_seconds=facts.eta if first.code == "catching_up" else None,
    )


def _said_once(findings: list[Finding], clause: str) -> list[Finding]:
    """Leave a clause that many rules append, such as the forecast, only in the first finding that has it."""
    first = next((found for found in findings if clause in found.cause), None)
    return [one if one is first else replace(one, cause=one.cause.replace(clause, "")) for one in findings]


def _in_order(facts: Facts) -> Finding:
    postgres = facts.postgres
    if postgres is not None and postgres.server.in_recovery:
        return Finding("healthy", Severity.OK, "this server is a standby; nothing is wrong with its slots")
    if facts.names.capture is not Capture.OUTBOX:
        return tables.in_order(facts)
    waiting = (
        f"{size(facts.unconfirmed)} of WAL unconfirmed" if facts.unconfirmed is not None else "slot not seen"
    )
    flow = [f"{number(facts.insert_rate)} rows/s in"] if facts.insert_rate is not None else []
    flow.append(waiting)
    if facts.sample.canary_seconds is not None:
        flow.append(f"heartbeat arrives in {facts.sample.canary_seconds * 1000:.0f} ms")
    quiet = facts.confirmed_still >= facts.thresholds.idle and not facts.inserted_since
    idle = f"nothing was written to the outbox for {duration(facts.confirmed_still)}; {waiting}"
    return delivery.in_order(facts, ", ".join(flow), idle if quiet else "")


def _unseen_webhooks(facts: Facts) -> tuple[Unseen, ...]:
    return (facts.sample.webhooks,) if isinstance(facts.sample.webhooks, Unseen) else ()


def _unseen_holder(facts: Facts) -> tuple[str, ...]:
    note = connector.unknown_holder(facts)
    return (note,) if note else ()


def _no_tick(facts: Facts) -> tuple[str, ...]:
    if relay.relayed(facts):
        return ()
    if facts.sample.foreign and not facts.sample.drift:
        return (
            f"{facts.sample.foreign}: this connector gets no ticks, and outboxctl watch only observes it",
        )
    return (f"no tick is sent: {facts.sample.no_tick}",) if facts.sample.no_tick else ()


def _missing_rights(postgres: PostgresSample | None) -> tuple[str, ...]:
    if postgres is None or postgres.server.monitor:
        return ()
    return (
        "without pg_monitor this role cannot see the size of pg_wal, the age of transactions or the "
        "connector's status updates: GRANT pg_monitor TO this role",
    )
