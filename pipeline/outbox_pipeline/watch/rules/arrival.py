"""Rules that detect events missing from Kafka and drift in the connector's configuration."""

from __future__ import annotations

from dataclasses import dataclass

from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_pipeline.servers.positions import APPLY, RECOVER, RECOVERY
from outbox_pipeline.servers.shell_commands import shell_word
from outbox_pipeline.watch.facts import STATISTICS_SECONDS, Facts
from outbox_pipeline.watch.past.points import Point
from outbox_pipeline.watch.rules.formatting import count, duration
from outbox_pipeline.watch.rules.next_steps import RECREATE_TOPIC
from outbox_pipeline.watch.sources.sample import ArrivalProof
from outbox_pipeline.watch.verdict import VerdictKey

DRIFT_SHOWN = 3
FRESH_SECONDS = 30.0  # while events are written, one must have been found in Kafka within this time
OVERDUE_SECONDS = 20.0  # an event that is not found for this long makes the verdict `unproven`
DELIVERY_SECONDS = 10.0  # rows written more recently than this are not compared by count


def events_not_arriving(facts: Facts) -> Finding | None:
    """Report events that the connector has confirmed as delivered, but that are not in Kafka.

    `watch.proof` finds such events by looking up a few recent ids in the topics.
    """
    proof = facts.sample.proof
    if proof is None or not proof.missing or proof.missing_since is None:
        return None
    ago = duration(facts.sample.at - proof.missing_since)
    types = ", ".join(proof.missing_types)
    cause = (
        f"{proof.missing} of the {count(proof.missed + proof.proven, 'event')} checked are "
        f"missing from Kafka although slot {facts.names.slot} has confirmed them; the first was "
        f"written {ago} ago (aggregate type {types}){_visible_cause(facts, proof)}{_again(proof)}"
    )
    return Finding(
        VerdictKey.EVENTS_NOT_ARRIVING,
        Severity.CRITICAL,
        cause,
        _bring_back(facts, proof),
        evidence={
            "missing": proof.missing,
            "proven": proof.proven,
            "since": proof.missing_since,
            "aggregate_types": list(proof.missing_types),
            "drift": [str(one) for one in facts.sample.drift[:DRIFT_SHOWN]],
        },
    )


def _visible_cause(facts: Facts, proof: ArrivalProof) -> str:
    routes = [one for one in facts.sample.drift if one.routes]
    if routes:
        return f"; connector {facts.names.connector} was changed: {routes[0]}"
    if proof.missing_topics:
        return f"; there is no topic {', '.join(proof.missing_topics)}"
    return ""


def _again(proof: ArrivalProof) -> str:
    until = proof.missing_until
    arrives = proof.proven_at is not None and until is not None and proof.proven_at > until
    return "; newer events are arriving again" if arrives else ""


def _bring_back(facts: Facts, proof: ArrivalProof) -> NextStep:
    if facts.sample.drift:
        return restore(facts, lost=True)
    return RECREATE_TOPIC if proof.missing_topics else RECOVERY


def configuration_drift(facts: Facts) -> Finding | None:
    """Report safety-related connector properties that differ from the values `outboxctl apply` sets.

    The finding is critical if the live value keeps events from reaching their topics, and a warning if it
    only removes a safeguard.
    """
    found = facts.sample.drift
    if not found:
        return None
    routes = [one for one in found if one.routes]
    first = found[0]
    others = f" (and {count(len(found) - 1, 'more property', 'more properties')})" if len(found) > 1 else ""
    effect = "events written now do not arrive in their topics"
    if not routes:
        effect = f"why the setting matters: {first.why}"
    return Finding(
        VerdictKey.CONFIGURATION_DRIFT,
        Severity.CRITICAL if routes else Severity.WARNING,
        f"connector {facts.names.connector} was changed: {first}{others}; {effect}",
        restore(facts, lost=bool(routes)),
        evidence={"drift": [str(one) for one in found[:DRIFT_SHOWN]]},
    )


def restore(facts: Facts, *, lost: bool) -> NextStep:
    """Return the commands that the user should run to restore the connector's configuration.

    The usual command is `outboxctl apply`. However, `apply` refuses to change a connector that seems
    to belong to someone else, such as one that reads another database. In that case, the command is
    `outboxctl connectors register --force`.

    If `lost` is true, `outboxctl recover` is added to republish the lost events.
    """
    name = facts.names.connector
    guarded = facts.sample.drift_guarded
    first = f"outboxctl connectors register {shell_word(name)} --force" if guarded else APPLY
    advice = "give the connector the configuration of the definition again"
    if lost:
        return NextStep(f"{advice}, then publish the events that did not arrive", (first, RECOVER))
    return NextStep(advice, (first,))


@dataclass(frozen=True, slots=True)
class Balance:
    """The number of outbox rows inserted and Kafka records produced during the same period.

    Both numbers are approximate. `rows` includes rolled-back inserts and may omit the last second. `records`
    includes duplicates and other producers' transaction markers. Looking up event ids in Kafka is more
    reliable than comparing these numbers, and takes precedence.
    """

    seconds: float
    rows: int
    records: int


def balance(facts: Facts, *, until: float | None = None) -> Balance | None:
    """Count the outbox rows inserted and the Kafka records produced over the sample history.

    If a failover or a crash has reset PostgreSQL's counters, counting starts after that. If `until` is given,
    rows counted after that time are left out.

    Returns None unless at least two samples have data from both PostgreSQL and Kafka. Also returns None if a
    count went down, as it does when a topic is deleted.
    """
    seen = [point for point in facts.points if point.inserted is not None and point.produced is not None]
    if len(seen) < 2:
        return None
    first, last = seen[0], seen[-1]
    counted = [point for point in seen if until is None or point.at <= until]
    rows = (counted[-1].inserted or 0) - (first.inserted or 0) if counted else 0
    records = (last.produced or 0) - (first.produced or 0)
    return Balance(last.at - first.at, rows, records) if rows >= 0 and records >= 0 else None


def closed(facts: Facts, proof: ArrivalProof) -> bool:
    """Return whether there is evidence that the recently written events have reached Kafka."""
    at = facts.sample.at
    if proof.pending_since is not None and at - proof.pending_since > OVERDUE_SECONDS:
        return False
    if proof.proven_at is None:
        return _counts_agree(facts)
    if proof.unfound_types:
        return False
    if at - proof.proven_at <= FRESH_SECONDS or not _written_since(facts.points, proof.proven_at, at):
        return True
    return proof.ordered or _counts_agree(facts)


def _written_since(points: tuple[Point, ...], proven_at: float, at: float) -> bool:
    """Return whether a row was inserted into the outbox after `proven_at` and is now overdue.

    A row is overdue once it is more than OVERDUE_SECONDS old: it should have reached Kafka by then.

    `points` are past samples of the outbox's insert counter. `proven_at` is the last time a row was
    found in Kafka. `at` is the current time.
    """
    known = [p for p in points if p.at >= proven_at + STATISTICS_SECONDS and p.inserted is not None]
    return any(p.inserted != known[0].inserted for p in known if at - p.at > OVERDUE_SECONDS)


def _counts_agree(facts: Facts) -> bool:
    found = balance(facts, until=facts.sample.at - DELIVERY_SECONDS)
    return found is not None and 0 < found.rows <= found.records


def arrived(facts: Facts, proof: ArrivalProof) -> str:
    """Summarize verified delivery, as in `12,403 events in, 12,403 on Kafka, last proven 4 s ago`."""
    found = balance(facts)
    counts = f"{found.rows:,} events in, {found.records:,} on Kafka" if found else "events arrive on Kafka"
    if proof.proven_at is None:
        return f"{counts}, compared only by count"
    return f"{counts}, last proven {duration(facts.sample.at - proof.proven_at)} ago"


def lacking(facts: Facts, proof: ArrivalProof | None) -> str:
    """Return a message that explains why delivery to Kafka has not been verified."""
    if proof is None:
        return "no event has been looked up in Kafka yet"
    if proof.proven_at is not None and proof.unfound_types:
        return (
            f"the newest events of aggregate type {', '.join(proof.unfound_types)} are not among the latest "
            "records of their topics; outboxctl audit checks every event"
        )
    if proof.pending_since is not None:
        ago = duration(facts.sample.at - proof.pending_since)
        return f"{count(proof.pending, 'event')} seen in the outbox {ago} ago, but not found in Kafka yet"
    if proof.refused:
        return f"cannot search Kafka for events: {proof.refused}"
    if not proof.readable:
        found = balance(facts)
        counts = f"; {found.rows:,} rows in, {found.records:,} records on Kafka" if found else ""
        return (
            f"the rows of {facts.names.table} cannot be read by this role, so their ids are unknown{counts}"
        )
    if not proof.ordered and facts.names.shard:
        return "this shard has no recent event that can be searched for in Kafka"
    if not proof.ordered:
        return f"table {facts.names.table} holds no event that can be searched for in Kafka"
    return (
        "delivery cannot be checked until the next event is written: only recent Kafka records are searched, "
        "and the outbox's newest events are older than those records"
    )
