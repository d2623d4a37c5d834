"""Rules that diagnose a pipeline. Each verdict is declared once, by a `VerdictKind` decorator on its rule.

`failure_causes` and `task_failures` explain why a Connect task has failed, `pins` lists the likely causes of
a growing slot, and `figures` formats measurements. Build every printed command with `shared.text.shell`.
"""

from __future__ import annotations

import pkgutil
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from enum import Flag, auto
from functools import cache
from importlib import import_module
from typing import TypeAlias

from outbox_connectors.findings import Finding, Problem, Severity
from outbox_connectors.shared.text.formatting import duration
from outbox_pipeline.servers.postgres.catalog import Slot
from outbox_pipeline.watch.estimates.facts import Facts
from outbox_pipeline.watch.thresholds import Thresholds
from outbox_pipeline.watch.verdict import SecondsLeft

# Findings that are the effects of many causes, for `VerdictKind.explains`.
UNREAD = frozenset({"connector_down", "heartbeat_missing"})
NO_TASK = UNREAD | {"task_failed", "kafka_not_acking"}
RELAY_WAITS = frozenset({"relay_not_running", "relay_behind"})
NO_KAFKA = UNREAD | RELAY_WAITS | {"kafka_unreachable", "connect_unreachable"}


class Setup(Flag):
    """The kind of pipeline being watched, which determines the rules that apply."""

    OUTBOX = auto()  # published by a connector
    RELAY = auto()  # there is no slot, and the connector is stopped on purpose
    OTHER_SHARDS = auto()  # the definition names slots that are not the live ones
    OTHER_DATABASE = auto()  # the pipeline runs on another database, of which this may be a copy
    TABLES = auto()  # a connector without an outbox
    UNKNOWN = auto()  # a slot whose reader is not known
    CONNECTOR = OUTBOX | TABLES
    ANY_SLOT = CONNECTOR | UNKNOWN


class Effect(Flag):
    """The expected side effects of a fault. They are not reported as separate problems."""

    NONE = 0
    UNVERIFIED = auto()  # events are not delivered, or not compared; drops `reconciliation_stale`
    WAL_GROWS = auto()  # drops `time_running_out`, unless that is more severe
    WRITES_MAY_FAIL = auto()  # drops the "ok" state that is otherwise shown before a precaution
    STANDSTILL = UNVERIFIED | WAL_GROWS


Check: TypeAlias = Callable[[Facts], Problem | None]
Rule: TypeAlias = Callable[[Facts], Finding | None]


@dataclass(frozen=True, slots=True)
class VerdictKind:
    """Declares a verdict. Used as a decorator, it registers the function as the verdict's rule.

    The rule runs in the given `setups`. Alerts and scripts depend on `key`, so note any change in the
    changelog. If two findings are equally severe, the lower `precedence` wins. Give a cause a lower value
    than its effects.
    """

    key: str
    stage: str  # the `Stage.kind` at which it is shown
    headline: str
    severity: Severity
    precedence: int
    setups: Setup = Setup.OUTBOX
    precedence_in: Mapping[Setup, int] = field(default_factory=dict)
    effect: Effect = Effect.NONE
    explains: frozenset[str] = frozenset()  # findings that this one causes; shown as "same cause"
    hides: frozenset[str] = frozenset()  # findings that are dropped, as they would mislead or do harm
    # Set this if a critical finding means that rows are skipped. It is the cause of the gap that is then
    # stored, unless the rows can be compared with Kafka. The string is formatted with `WatchedNames`.
    gap: str = ""

    def __post_init__(self) -> None:
        if _KINDS.setdefault(self.key, self) is not self:
            raise ValueError(f"verdict {self.key} is declared twice")

    def __call__(self, check: Check) -> Rule:
        return rule_of(self.key, self.setups)(check)


_KINDS: dict[str, VerdictKind] = {}
_RULES: list[tuple[str, Setup, Rule]] = []


def rule_of(key: str, setups: Setup) -> Callable[[Check], Rule]:
    """Return a decorator that registers a function as a rule for the verdict `key` in the given `setups`.

    Use it to add another rule to a verdict that is declared elsewhere. The decorator converts the function's
    `Problem` to a `Finding` with the code `key`. The severity defaults to that of the verdict, and `urgency`
    may raise it if `stalled` is set. None, which means that there is no fault, is passed through.
    """

    def register(check: Check) -> Rule:
        def rule(facts: Facts) -> Finding | None:
            result = check(facts)
            if result is None:
                return None
            if isinstance(result, Finding):  # of a check that other commands run too
                restates = result.restates if result.code == key else (result.code,)
                return replace(result, code=key, restates=restates)

            severity = result.severity or _KINDS[key].severity
            if result.stalled is not None:
                severity = urgency(facts, severity, result.stalled)
            return Finding.of(result, code=key, severity=severity)

        _RULES.append((key, setups, rule))
        return rule

    return register


@cache
def declared() -> Mapping[str, VerdictKind]:
    """Return the verdicts of this package by key, in the order of their precedence."""
    # Importing a module runs its decorators, which register its verdicts and rules.
    for module in pkgutil.iter_modules(__path__, f"{__name__}."):
        import_module(module.name)
    return {kind.key: kind for kind in sorted(_KINDS.values(), key=lambda kind: kind.precedence)}


@cache
def rules_in(setup: Setup) -> tuple[tuple[str, Rule], ...]:
    """Return the rules that apply, each with its key, in the order of their precedence."""
    precedence = {key: kind.precedence_in.get(setup, kind.precedence) for key, kind in declared().items()}
    applying = [(key, rule) for key, setups, rule in _RULES if setup in setups]
    return tuple(sorted(applying, key=lambda key_and_rule: precedence[key_and_rule[0]]))


def urgency(facts: Facts, base: Severity, stalled: float = 0.0) -> Severity:
    """Return the severity for a finding whose normal severity is `base`.

    A warning becomes critical once delivery has been `stalled` for `thresholds.stalled_critical` seconds. The
    severity is also raised if the slot will soon be lost or the disk will soon be full. This applies only
    while WAL is piling up, because `facts.left` is None otherwise.
    """
    if base is Severity.WARNING and stalled >= facts.thresholds.stalled_critical:
        return Severity.CRITICAL
    return severity_by_time(facts.left, base, facts.thresholds)


def severity_by_time(left: SecondsLeft | None, base: Severity, limits: Thresholds) -> Severity:
    """Return `base`, or a higher severity if the worst-case forecast shows that little time is left."""
    if left is None or left.earliest is None:
        return base

    # A few seconds of history say little about the next hour: checkpoints and vacuum write in bursts.
    trusted_seconds = left.history_seconds * limits.sight
    if left.earliest < min(limits.critical_left, trusted_seconds):
        return Severity.CRITICAL
    near = left.earliest < min(limits.warn_left, trusted_seconds)
    return base.at_least(Severity.WARNING) if near else base


def since(seconds: float) -> str:
    """Format a duration as a suffix such as ` (for 3 min)`, or return "" if it is less than a second."""
    return f" (for {duration(seconds)})" if seconds >= 1 else ""


def slot_title(slot: Slot) -> str:
    """Describe a slot and the process using it, so that an operator can identify its owner."""
    sender = slot.sender
    whose = f"in database {slot.database}" if slot.database else "for a standby or backup"
    if sender is None:
        used = "not in use"
    else:
        used = f"used by process {sender.pid}, {sender.application or sender.user or 'unknown'}"
        used += f", from {sender.client or 'this host'}"
    return f"slot {slot.name} ({slot.kind}, {whose}, {used})"
