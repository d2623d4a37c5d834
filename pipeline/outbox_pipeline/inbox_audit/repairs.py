"""Report unapplied events and how to fix them, for `audit`, `inbox status` and `check`."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Final

from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_connectors.shared.text.formatting import count, duration
from outbox_connectors.shared.text.quantities import some_of
from outbox_connectors.shared.text.shell import Command, Sentence, outboxctl, sentence
from outbox_consumers.application.account import Account, EntryCount, EventState, StateReason
from outbox_consumers.application.receiver import type_text
from outbox_consumers.loop.unknown_types import rewind_time
from outbox_consumers.names.application_command import rewind_command, with_django_settings
from outbox_consumers.names.stored_groups import StoredGroup
from outbox_pipeline.inbox_audit.selection import InboxOptions

TYPES_SHOWN: Final = 10
_MAY_BE_BEHIND: Final = (
    "could not determine how far the consumer has read. If it is behind, let it catch up and audit again"
)
_REWIND: Final = "stop all consumer processes, rewind the consumer, and restart the processes"
# Advice for the problems that cannot be fixed with a single command.
_ADVICE: Final[dict[StateReason, str | Sentence]] = {
    StateReason.JOB: (
        sentence(
            "start the workers if none are running, or increase --settle to wait longer for them. {} shows "
            "whether a job has failed",
            outboxctl("trace"),
        )
    ),
    StateReason.NOT_READ_YET: (
        "start the consumer, or increase --settle to wait longer. If the consumer is running but not "
        "advancing, check its log for an event that keeps failing, and its group for members from another "
        "environment"
    ),
    StateReason.ID_REUSED: (
        "earlier events had the same ids, so the inbox treats these events as duplicates. See "
        "docs/reference/event-identity.md"
    ),
    StateReason.RECORD_EXPIRED: sentence(
        "publish the events again with {}", outboxctl("replay --id ID --reason TEXT")
    ),
    StateReason.TOO_OLD: (
        sentence(
            "the ids of these events may have expired from the inbox, or Kafka may have deleted the events "
            "before the consumer first started. Exclude the events with --since, or delete their rows with "
            "{}",
            outboxctl("prune"),
        )
    ),
}


@dataclass(frozen=True, slots=True)
class Repairs:
    """Builds the findings about an inbox. `reference` is the consumer's MODULE:APP string, if known."""

    options: InboxOptions
    groups: Sequence[StoredGroup]
    now: datetime
    reference: str | None = None
    refusal: str | None = None  # why the consumer's code would not start

    def of_account(self, account: Account) -> Iterator[Finding]:
        """Yield findings about unapplied events, grouped by cause."""
        is_shared = len({group.consumer for group in self.groups}) > 1
        for reason in StateReason:
            if account.counts[reason] and not reason.state.is_settled:
                cause = count(account.counts[reason], "event")
                if reason is StateReason.UNKNOWN_TYPE:
                    cause += f" ({_type_counts(account.unknown_types)})"
                if reason is StateReason.TOPIC_NOT_READ:
                    cause += f" ({_type_counts(account.unreachable_types)})"
                if is_shared and account.consumers[reason]:
                    names = sorted(account.consumers[reason])
                    cause += f" for {'consumer' if len(names) == 1 else 'consumers'} {', '.join(names)}"
                step = self._step_for(reason, account)
                yield _finding(reason, cause, self._after_topic_advice(step, reason, account))

    def of_tables(
        self, counts: Iterable[EntryCount], find_reference: Callable[[str], str | None]
    ) -> Iterator[Finding]:
        """Yield the findings that can be derived from the consumer's tables. Waiting jobs are not reported.

        `find_reference` returns MODULE:APP for a consumer's name, if that is known.
        """
        for entries in counts:
            if entries.reason in (StateReason.DEAD_LETTER, StateReason.PARKED):
                age = duration(entries.oldest_seconds)
                cause = f"consumer {entries.consumer} has {count(entries.events, 'unprocessed event')}"
                step = self._retry(entries.reason, [entries.consumer])
                yield _finding(entries.reason, cause, step).explained(
                    f"The oldest has been waiting for {age}"
                )

        for group in self.groups:
            if group.unknown_types:
                since = rewind_time(min(group.unknown_types.values()), self.now)
                names = some_of(sorted(map(type_text, group.unknown_types)), TYPES_SHOWN)
                first = f"{since:%Y-%m-%d %H:%M:%S} UTC"
                cause = f"consumer {group.consumer} has skipped {names} events since {first}"
                rewind = _rewind(since, [group], self.now, find_reference(group.consumer))
                advice = _skipped_advice(group.unknown_types, [group])
                yield _finding(StateReason.UNKNOWN_TYPE, cause, NextStep(advice, (rewind,)))
            yield from self._owed(group)

    def of_incompatible(self, counts: Mapping[str, int]) -> Iterator[Finding]:
        """Yield a finding for each consumer with events or jobs that its code cannot read."""
        for consumer, events in sorted(counts.items()):
            cause = (
                f"consumer {consumer} cannot read {count(events, 'event')}, because of a version or a "
                "payload that its handler does not take"
            )
            explanation = ("Further events with the same keys wait behind them",)
            advice = "deploy a release that can read them. The consumer's log shows why each event waits"
            yield Finding(
                cause,
                NextStep(advice),
                explanation=explanation,
                code="incompatible_events",
                severity=Severity.WARNING,
            )

    def _owed(self, group: StoredGroup) -> Iterator[Finding]:
        """Yield a finding about owed events without a handler. A running consumer handles the others."""
        owed = group.owed_types
        unhandled = {name: since for name, since in owed.items() if type_text(name) not in group.handlers}
        if unhandled:
            first = f"{rewind_time(min(unhandled.values()), self.now):%Y-%m-%d %H:%M:%S} UTC"
            names = some_of(sorted(map(type_text, unhandled)), TYPES_SHOWN)
            cause = f"consumer {group.consumer} has deferred {names} events since {first}"
            yield _finding(StateReason.UNKNOWN_TYPE, cause, NextStep(_owed_advice(unhandled)))

    def _step_for(self, reason: StateReason, account: Account) -> NextStep:
        if self.refusal and reason not in (StateReason.DEAD_LETTER, StateReason.PARKED):
            return NextStep(f"first fix the consumer's startup error: {self.refusal}")
        if reason is StateReason.NOT_READ_YET and not self.groups:
            return NextStep(self._unless_renamed("start the consumer"))
        if reason is StateReason.TOPIC_NOT_READ:
            return NextStep(unread_topic_advice(account.topics[reason]))
        if reason in _ADVICE:
            return NextStep(_ADVICE[reason])
        if reason in (StateReason.DEAD_LETTER, StateReason.PARKED):
            return self._retry(reason, account.consumers[reason])
        if reason is StateReason.NOT_IN_THE_INBOX and not (self.groups or self.reference):
            return NextStep(
                sentence(
                    "{}. If it has caught up and should handle these events, publish them again, for "
                    "example with {}. A task sent by a handler cannot be resent this way. For tasks, see "
                    "docs/how-to/consume/celery.md",
                    _MAY_BE_BEHIND,
                    outboxctl("replay --id ID --reason TEXT"),
                )
            )

        since = rewind_time(account.earliest[reason], self.now)
        affected = [group for group in self.groups if group.consumer in account.consumers[reason]]
        rewind = (_rewind(since, affected or self.groups, self.now, self.reference),)
        if reason is StateReason.UNKNOWN_TYPE:
            groups = affected or self.groups
            if None not in account.unknown_types and not any(group.unknown_types for group in groups):
                return NextStep(_owed_advice(account.unknown_types))
            return NextStep(_skipped_advice(account.unknown_types, groups), rewind if groups else ())

        advice = f"{_REWIND}. The inbox skips the events that were already applied"
        if reason is StateReason.NOT_IN_THE_INBOX:
            advice = f"{_MAY_BE_BEHIND}. If it has caught up, {advice}"
        return NextStep(advice if self.groups else self._unless_renamed(advice), rewind)

    def _after_topic_advice(self, step: NextStep, reason: StateReason, account: Account) -> NextStep:
        """Add advice to check the consumer's topics, which are unknown if no application was given."""
        topics = account.topics[reason]
        if self.reference or not topics:
            return step

        audit_again = "rerun the audit with --inbox MODULE:APP, or list the consumer's topics with --topic"
        is_unclaimed = reason.state is EventState.MISSING or reason is StateReason.TOO_OLD
        if is_unclaimed and (absent := topics - account.claimed_topics):
            first = (
                f"the inbox contains no events from {some_of(sorted(absent), TYPES_SHOWN)}. If the consumer "
                f"is not meant to read those events, {audit_again}"
            )
            return replace(step, advice=sentence("{}. Otherwise, {}", first, step.advice))
        if reason is StateReason.NOT_READ_YET:
            dropped = f"If the consumer no longer reads {some_of(sorted(topics), TYPES_SHOWN)}, {audit_again}"
            return replace(step, advice=sentence("{}. {}", step.advice, dropped))
        return step

    def _retry(self, reason: StateReason, consumers: Collection[str]) -> NextStep:
        selection = [*self.options.arguments, *(["--parked"] if reason is StateReason.PARKED else [])]
        listing = outboxctl("dead-letters list {}", selection)
        advice = sentence("run `{}` to see the cause. Fix it and retry the events, or discard them", listing)
        if reason is StateReason.PARKED:
            advice += ". Events that wait for a release which can read them need only its deployment"
        if self.options.lacks_password:
            advice += ". The commands take the password from PGPASSWORD or ~/.pgpass"

        if self.options.has_application:
            return NextStep(advice, (with_django_settings(outboxctl("dead-letters retry {}", selection)),))
        commands = [
            outboxctl("dead-letters retry {} --consumer {}", selection, one) for one in sorted(consumers)
        ]
        return NextStep(advice, tuple(commands))

    def _unless_renamed(self, advice: str) -> Sentence:
        rename = outboxctl("inbox rename {} --from FORMER_NAME", self.reference or "MODULE:APP")
        return sentence(
            "the consumer has never run under this name. If it was renamed, run `{}` first, so that "
            "the events are not applied twice. Otherwise, {}",
            rename,
            advice,
        )


def unread_topic_advice(topics: Collection[str]) -> str:
    """Return advice for a handler that is never called because the consumer does not read `topics`."""
    return (
        f"add {some_of(sorted(topics), TYPES_SHOWN)} to topics=[...] and deploy the consumer, "
        "or remove the handler if these events are not meant for it"
    )


def rewind_reminder(
    groups: Sequence[StoredGroup], handled: Collection[object], now: datetime, reference: str
) -> str | None:
    """Return instructions for redelivering skipped events that now have a handler, if there are any."""
    skipped = {type_text(name) for group in groups for name in group.unknown_types if name in handled}
    if not skipped:
        return None
    return (
        f"the {some_of(sorted(skipped), TYPES_SHOWN)} events that were skipped are not redelivered "
        f"automatically. To handle them, stop the consumer, run `{_rewind(now, groups, now, reference)}`, "
        "and start the new version"
    )


def _rewind(since: datetime, groups: Iterable[StoredGroup], now: datetime, reference: str | None) -> Command:
    """Return a command that rewinds to `since`, or to an earlier skipped event."""
    times = [since]
    for group in groups:
        times += [rewind_time(milliseconds, now) for milliseconds in group.unknown_types.values()]
    return rewind_command(min(times), reference)


def _finding(reason: StateReason, cause: str, step: NextStep) -> Finding:
    # Without the group's offsets, a lost event looks the same as one that has not been read yet.
    is_lost = reason.state is EventState.MISSING and reason is not StateReason.NOT_IN_THE_INBOX
    severity = Severity.CRITICAL if is_lost else Severity.WARNING
    if reason.detail:
        cause += f" ({reason.detail})"
    return Finding(cause, step, code=reason.state, severity=severity, evidence={"reason": reason})


def _type_counts(counts: Mapping[bytes | None, int]) -> str:
    names = sorted(counts, key=lambda name: -counts[name])
    return some_of([f"{counts[name]:,} {type_text(name) or 'without a type'}" for name in names], TYPES_SHOWN)


def _skipped_advice(types: Collection[bytes | None], groups: Sequence[StoredGroup]) -> str:
    if groups and all(type_text(name) in group.handlers for group in groups for name in types):
        return (
            f"the events have a handler now, but are not redelivered automatically. To handle them, {_REWIND}"
        )

    return f"{_ignore_advice(types)}. Otherwise, add a handler and deploy the change. Then {_REWIND}"


def _owed_advice(types: Collection[bytes | None]) -> str:
    return (
        f"{_ignore_advice(types)}. Otherwise, deploy a handler before Kafka deletes their records. "
        "It will receive the events without any further step"
    )


def _ignore_advice(types: Collection[bytes | None]) -> str:
    literals = sorted(json.dumps(type_text(name), ensure_ascii=False) for name in types if name is not None)
    declarations = [f"app.ignore({', '.join(literals[:TYPES_SHOWN])})"] if literals else []
    if None in types:
        declarations.append('Policies(untyped="skip")')
    return f"if the events are not meant for this consumer, deploy it with {' and '.join(declarations)}"
