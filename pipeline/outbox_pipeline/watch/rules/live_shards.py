"""Rules that detect problems with the number of shards."""

from __future__ import annotations

from dataclasses import replace

from outbox_connectors.findings import Finding, Severity
from outbox_pipeline.servers import shard_layout
from outbox_pipeline.watch.estimates.facts import Facts
from outbox_pipeline.watch.rules import Effect, Setup, VerdictKind, time_left


def others_are_live(facts: Facts) -> bool:
    """Return whether the pipeline runs with a different shard count than its definition specifies.

    For example, the definition says 4 shards, but the pipeline still runs with 2. The definition then
    names slots that are not in use, so findings about those slots would be misleading.
    """
    return facts.postgres is not None and not facts.postgres.layout.serves(facts.names.shard_count)


@VerdictKind(
    "shards_differ",
    "slot",
    "The live shards differ from the definition",
    Severity.CRITICAL,
    precedence=120,
    setups=Setup.OUTBOX | Setup.OTHER_SHARDS,
    alerts=("OutboxShardsDiffer",),
    effect=Effect.NO_PROOF,
)
def shards_differ(facts: Facts) -> Finding | None:
    """Report that the live pipeline's shard count differs from the definition's."""
    return _found(facts, "shards_differ")


@VerdictKind(
    "reshard_unfinished",
    "slot",
    "A change of the number of shards is unfinished",
    Severity.CRITICAL,
    precedence=100,
    setups=Setup.OUTBOX | Setup.OTHER_SHARDS,
    alerts=("OutboxShardsDiffer",),
    effect=Effect.NO_PROOF,
)
def reshard_unfinished(facts: Facts) -> Finding | None:
    """Report a reshard that is running or was interrupted."""
    return _found(facts, "reshard_unfinished")


def _found(facts: Facts, key: str) -> Finding | None:
    if facts.postgres is None:
        return None
    found = shard_layout.judge(facts.postgres.layout, facts.names.shard_count)
    if found is None or found.code != key:
        return None
    if not others_are_live(facts):
        return found
    return replace(found, severity=Severity.CRITICAL, cause=found.cause + time_left(facts))
