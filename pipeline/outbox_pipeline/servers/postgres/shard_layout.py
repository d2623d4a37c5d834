"""Discover a pipeline's shards on the server, and the progress of `outboxctl reshard`.

Shards are found by the names of their slots and publications, such as `shop_1of4`. The shard count in the
definition is ignored.

During a reshard, each shard is in a phase: prepared, active, draining or drained. The phase is stored as a
comment on the shard's publication. One transaction can therefore change both the phase and the rows that the
publication selects.

A row's shard is determined by `hashtext(aggregate_id)` modulo the number of shards. `hashtext` is used for
three reasons:

- It is an immutable built-in function, the only kind that a row filter may call.
- It is cheap, and every slot evaluates its filter for every row.
- Its results are the same in every major version, because hash indexes store them and survive pg_upgrade.

The hash can be negative. A bit mask removes the sign, because `abs` would fail for -2**31.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Final

import psycopg
from psycopg import sql

from outbox_connectors.definition import CaptureShard, Definition
from outbox_connectors.errors import Refused
from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline import sql as statements
from outbox_pipeline.servers.postgres.catalog import Slot, read_slots

KIND: Final = "shards"
SHARDS_DIFFER: Final = "shards_differ"
OLDEST_POSTGRES: Final = 15  # the first version with row filters
KEY_TYPES: Final = ("text", "character varying")  # a row filter may not cast other types to text


class ShardPhase(StrEnum):
    """The phases that a shard goes through during resharding, in order."""

    PREPARED = "prepared"  # its publication does not have the outbox yet
    ACTIVE = "active"
    DRAINING = "draining"  # it gets no new rows, but its slot may hold older ones
    DRAINED = "drained"  # all its rows are in Kafka

    @property
    def comment(self) -> str:
        """The comment that is set on a shard's PostgreSQL publication to record this resharding phase."""
        return f"outboxctl reshard: {self}"


@dataclass(frozen=True, slots=True)
class LiveShard:
    """A shard whose slot or publication exists. A pipeline without shards is shard 1 of 1."""

    shard: CaptureShard
    phase: ShardPhase = ShardPhase.ACTIVE

    def definition(self, pipeline: Definition) -> Definition:
        """Return this shard's definition, ignoring the shard count in `pipeline`."""
        return pipeline.with_shards(self.shard.count).shards[self.shard.number - 1]


@dataclass(frozen=True, slots=True)
class ShardLayout:
    """A pipeline's shards as found in the database, which may differ from those in its definition."""

    shards: tuple[LiveShard, ...] = ()

    def having(self, *phases: ShardPhase) -> list[LiveShard]:
        return [live for live in self.shards if live.phase in phases]

    def counts(self, *phases: ShardPhase) -> list[int]:
        """Return the distinct values of N among shards named `<i>of<N>`, in ascending order."""
        return sorted({live.shard.count for live in self.having(*phases)})

    def serves(self, count: int) -> bool:
        """Return whether every shard in use belongs to a layout of `count` shards.

        A shard is in use from its activation until its removal. If no shard is in use, the result is True.
        """
        return self.counts(ShardPhase.ACTIVE, ShardPhase.DRAINING, ShardPhase.DRAINED) in ([], [count])


def read(conn: psycopg.Connection[Any], definition: Definition) -> ShardLayout:
    """Read how a pipeline is currently split into shards, with two queries on the system catalogs."""
    base = definition.whole.postgres
    ((publications,),) = conn.execute(
        statements.get("read_publication_comments"), {"base_publication": base.publication}
    )
    return parse(publications, read_slots(conn).values(), base.slot, base.publication)


def parse(
    publications: Mapping[str, Any], slots: Iterable[Slot], base_slot: str, base_publication: str
) -> ShardLayout:
    """Build a ShardLayout from the slots and the JSON result of `read_publication_comments`. Pure."""
    comments = {
        CaptureShard.named(slot.name, base_slot): ""
        for slot in slots
        if slot.database == publications["database"]
    }
    for name, text in publications["comments"].items():
        comments[CaptureShard.named(name, base_publication)] = text or ""

    phases = {phase.comment: phase for phase in ShardPhase}
    live = [
        LiveShard(shard, phases.get(text, ShardPhase.ACTIVE)) for shard, text in comments.items() if shard
    ]
    return ShardLayout(tuple(sorted(live, key=lambda entry: (entry.shard.count, entry.shard.number))))


def judge(layout: ShardLayout, count: int) -> Finding | None:
    """Return a finding if a reshard is unfinished or the number of shards differs from `count`. Pure."""
    active = layout.counts(ShardPhase.ACTIVE)
    live = active[0] if active else count
    if len(active) > 1:
        cause = f"there are slots or publications for both {active[0]} and {active[1]} shards"
        step = NextStep("find out who created the unused slots or publications", (outboxctl("slots"),))
        return Finding(cause, step, code=SHARDS_DIFFER, severity=Severity.CRITICAL)

    if layout.having(ShardPhase.DRAINING, ShardPhase.DRAINED):
        cause = f"a reshard to {live} is running or was interrupted, and new events wait until it is done"
        step = NextStep("if it was interrupted, run it again to finish it", (outboxctl("reshard {}", live),))
        return Finding(cause, step, code=SHARDS_DIFFER, severity=Severity.CRITICAL)

    if prepared := layout.counts(ShardPhase.PREPARED):
        cause = f"a reshard to {prepared[0]} is running or was interrupted"
        explanation = ("the new slots retain WAL",)
        step = NextStep(
            f"if it was interrupted, run it again to finish it; a reshard to {live} would cancel it",
            (outboxctl("reshard {}", prepared[0]),),
        )
        return Finding(cause, step, explanation=explanation, code=SHARDS_DIFFER, severity=Severity.WARNING)

    if live != count:
        cause = f"postgres.shards is {count}, but the live pipeline has {live}"
        step = NextStep(
            f"set postgres.shards: {live}. To change the live pipeline instead, run this without --dry-run",
            (outboxctl("reshard {} --dry-run", count),),
        )
        return Finding(cause, step, code=SHARDS_DIFFER, severity=Severity.CRITICAL)
    return None


def refuse_other(conn: psycopg.Connection[Any], definition: Definition) -> None:
    """Raise Refused if a reshard is unfinished or the live shard count differs from the definition."""
    if finding := judge(read(conn, definition), definition.postgres.shards):
        raise Refused(finding.cause, where=f"pipeline {definition.pipeline}", remedy=str(finding.next_step))


def condition(shard: CaptureShard | None, key: str) -> sql.Composable:
    """Return the SQL condition on column `key` that selects a shard's rows, or `true` if `shard` is None."""
    return sql.SQL(_text(shard, sql.Identifier(key).as_string(None)) if shard else "true")


def where(shard: CaptureShard | None, key: str) -> sql.Composable:
    """Return the WHERE clause for a shard's publication, or empty SQL if `shard` is None."""
    return sql.SQL(" WHERE {}").format(condition(shard, key)) if shard else sql.SQL("")


def key_of(definition: Definition) -> str:
    """Return the name of the column whose hash decides the shard."""
    return definition.outbox.column("aggregate_id")


def filter_matches(live: str | None, shard: CaptureShard | None, key: str) -> bool:
    """Return whether a row filter, as pg_get_expr prints it, selects exactly the rows of the shard."""
    if shard is None:
        return live is None
    names = (key, sql.Identifier(key).as_string(None))
    return any(live == _text(shard, value) for name in names for value in (name, f"({name})::text"))


def index_of(value: str, count: int) -> str:
    """Return the SQL expression for the shard of `value`, counted from 0, as pg_get_expr prints it."""
    return f"((hashtext({value}) & 2147483647) % {count})"


def _text(shard: CaptureShard, value: str) -> str:
    return f"({index_of(value, shard.count)} = {shard.number - 1})"
