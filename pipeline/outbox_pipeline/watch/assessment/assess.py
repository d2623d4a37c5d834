"""Apply every rule to the facts and choose the most severe finding as the verdict.

Among findings of equal severity, a cause takes precedence over its effects.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from outbox_connectors.findings import Finding, Severity
from outbox_pipeline.watch.estimates.facts import Facts, facts_of
from outbox_pipeline.watch.past.history import History, remember
from outbox_pipeline.watch.past.trend import TrendPoint
from outbox_pipeline.watch.rules import (
    Rule,
    connector,
    delivery,
    groups,
    live_shards,
    pins,
    rabbitmq,
    relay,
    server,
    slot,
    tables,
    time_left,
    waiting,
    webhooks,
)
from outbox_pipeline.watch.rules.formatting import duration, number, size
from outbox_pipeline.watch.sources.sample import PostgresSample, Sample
from outbox_pipeline.watch.thresholds import Thresholds
from outbox_pipeline.watch.verdict import Unseen, Verdict, VerdictKey, rank

SHARD_RULES: tuple[Rule, ...] = (live_shards.reshard_unfinished, live_shards.shards_differ)

# Among findings of equal severity the earlier rule wins, so causes are listed before their effects.
RULES: tuple[Rule, ...] = (
    *SHARD_RULES,
    slot.slot_lost,
    relay.switch_unfinished,
    relay.two_publishers,
    slot.slot_missing,
    slot.slot_foreign,
    slot.rescue_window,
    slot.publication_missing,
    slot.table_missing,
    slot.table_not_published,
    connector.slot_taken,  # before the offset: nothing can be recovered while another process holds the slot
    slot.offset_ahead_of_slot,
    slot.history_diverged,
    slot.offset_behind_slot,
    slot.offset_unreadable,
    server.postgres_unreachable,
    connector.message_too_large,
    connector.task_failed,
    connector.connector_stopped,
    connector.connector_paused,
    connector.connector_frozen,
    connector.decode_loop,
    connector.connector_flapping,
    connector.sink_not_acking,
    server.kafka_unreachable,  # before Connect, which keeps its state in Kafka and does not answer without it
    connector.connect_unreachable,
    connector.connector_down,
    delivery.configuration_drift,
    delivery.events_missing,  # after the faults that exist now
    server.failover_not_ready,
    pins.pinned_by_transaction,
    connector.heartbeat_missing,
    groups.records_expired,
    groups.group_stopped,
    groups.group_lagging,
    server.outbox_not_vacuumable,
    server.catalog_xmin_old,
    server.unexplained_wal,
    pins.wal_kept_by_other_slot,
    server.wal_unbounded,
    server.slots_nearly_full,
    pins.time_running_out,  # the safety net: reported whatever the cause
    relay.relay_dead_letters,  # set aside by `recover`, or left over from a relay
    webhooks.webhook_failing,
    webhooks.webhook_lagging,
    delivery.proof_stale,
    tables.snapshot_running,
    connector.catching_up,
)

# While the relay publishes there is no slot, and the connector is stopped on purpose.
RELAY_RULES: tuple[Rule, ...] = (
    slot.table_missing,
    relay.switch_unfinished,
    relay.two_publishers,
    server.postgres_unreachable,
    rabbitmq.rabbitmq_unreachable,  # no relay can start without the broker and the exchange
    rabbitmq.exchange_unwritable,
    rabbitmq.rabbitmq_blocked,
    rabbitmq.queue_unbound,
    rabbitmq.events_unroutable,
    relay.relay_not_running,
    relay.kafka_unreachable,
    relay.relay_behind,
    relay.relay_stripe_unowned,
    delivery.events_missing,
    relay.relay_dead_letters,
    groups.records_expired,
    groups.group_stopped,
    groups.group_lagging,
    server.outbox_not_vacuumable,
    server.unexplained_wal,
    server.slots_nearly_full,
    webhooks.webhook_failing,
    webhooks.webhook_lagging,
    delivery.proof_stale,
)

# These findings explain why the reconciliation is behind.
_NOT_COMPARING = pins.NOT_DELIVERING | {
    VerdictKey.TABLE_MISSING,
    VerdictKey.POSTGRES_UNREACHABLE,
    VerdictKey.KAFKA_UNREACHABLE,
    VerdictKey.RABBITMQ_UNREACHABLE,
    VerdictKey.RABBITMQ_BLOCKED,
    VerdictKey.EXCHANGE_UNWRITABLE,
    VerdictKey.RELAY_NOT_RUNNING,
    VerdictKey.RELAY_BEHIND,
    VerdictKey.SWITCH_UNFINISHED,
    VerdictKey.SHARDS_DIFFER,
    VerdictKey.RESHARD_UNFINISHED,
}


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
            for seen in (sample.postgres, sample.connect, sample.kafka, sample.rabbitmq)
            if seen is not None
        ]
        return bool(asked) and len(sample.unseen) == len(asked)


def findings_of(facts: Facts) -> list[Finding]:
    """Run the rules, and return their findings without the redundant ones, most severe first."""
    by_relay = relay.relayed(facts)
    rules = RELAY_RULES if by_relay else SHARD_RULES if live_shards.others_are_live(facts) else RULES
    rules = tables.RULES.get(facts.names.capture, rules)
    findings = [finding for rule in rules if (finding := rule(facts)) is not None]
    findings = pins.without_explained(findings)
    if any(finding.code in relay.SETTLED_BY_A_SWITCH for finding in findings):
        findings = [finding for finding in findings if finding.code not in relay.STEPS_OF_A_SWITCH]
    if not comparing(findings):
        findings = [finding for finding in findings if finding.code != VerdictKey.PROOF_STALE]
    return sorted(findings, key=lambda finding: -rank(finding.severity))  # stable: keeps the precedence


def comparing(findings: list[Finding]) -> bool:
    """Return whether none of the findings keeps events from being delivered and compared."""
    return not any(finding.code in _NOT_COMPARING for finding in findings)


def verdict_of(facts: Facts) -> Verdict:
    """Return the most severe finding as the pipeline's verdict.

    If findings are equally severe, the earlier rule wins.
    """
    by_relay, findings = relay.relayed(facts), findings_of(facts)
    findings.append(relay.in_order(facts) if by_relay else _in_order(facts))
    findings = _said_once(_said_once(findings, waiting(facts)), time_left(facts))
    first, *others = (replace(one, next_step=facts.names.target.address(one.next_step)) for one in findings)
    return Verdict(
        key=VerdictKey(first.code),
        severity=first.severity,
        cause=first.cause,
        next_step=first.next_step,
        evidence=first.evidence,
        findings=tuple(
            finding
            for finding in others
            if finding.code not in (VerdictKey.HEALTHY, VerdictKey.IDLE, VerdictKey.UNPROVEN)
        ),
        unseen=tuple(u for u in facts.sample.unseen if not (by_relay and u.source == "connect"))
        + _unseen_webhooks(facts),
        notes=facts.notes
        + _unseen_holder(facts)
        + _no_tick(facts)
        + groups.notes(facts)
        + _unseen_queues(facts)
        + _missing_rights(facts.postgres),
        seconds_left=facts.left,
        catch_up_seconds=facts.eta if first.code == VerdictKey.CATCHING_UP else None,
    )


def _said_once(findings: list[Finding], clause: str) -> list[Finding]:
    """Leave a clause that many rules append, such as the forecast, only in the first finding that has it."""
    first = next((found for found in findings if clause in found.cause), None)
    return [one if one is first else replace(one, cause=one.cause.replace(clause, "")) for one in findings]


def _in_order(facts: Facts) -> Finding:
    postgres = facts.postgres
    if postgres is not None and postgres.server.in_recovery:
        return Finding(
            VerdictKey.HEALTHY, Severity.OK, "this server is a standby; nothing is wrong with its slots"
        )
    if facts.names.capture in tables.RULES:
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


def _unseen_queues(facts: Facts) -> tuple[str, ...]:
    return (facts.rabbitmq.queues_note,) if facts.rabbitmq and facts.rabbitmq.queues_note else ()


def _missing_rights(postgres: PostgresSample | None) -> tuple[str, ...]:
    if postgres is None or postgres.server.monitor:
        return ()
    return (
        "without pg_monitor this role cannot see the size of pg_wal, the age of transactions or the "
        "connector's status updates: GRANT pg_monitor TO this role",
    )
