"""Show the events and jobs that `outboxctl trace` has found as a chain of causes."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

from outbox_connectors.shared.text.escaping import excerpt
from outbox_connectors.shared.text.formatting import count
from outbox_consumers.application.account import StateReason
from outbox_pipeline.cli.output import Lines
from outbox_pipeline.events.causal_order import in_causal_order

Document = dict[str, Any]

_DEEPEST_INDENT: Final = 20
_NOT_MEANT: Final = (StateReason.PASSED_OVER, StateReason.TOPIC_NOT_READ)  # for that consumer
_JOB_STATES: Final = {
    "new": "queued",
    "ready": "queued",
    "waiting": "waits for an earlier job with its key",
    "later": "due at {due_at}",
    "leased": "running",
    "done": "done at {ended_at}",
    "cancelled": "cancelled at {ended_at}",
    "dead": "dead at {ended_at}",
}


def build(events: Sequence[Document], jobs: Sequence[Document]) -> list[Document]:
    """Return the kind, id and depth of each step, in the order of their causes.

    A cause that is neither among the events nor among the jobs has the kind "unknown".
    """
    rows = [(event["id"], event["row"]) for event in events if event["row"]]
    steps = [(row["occurred_at"] or "", "event", one, row["causation_id"]) for one, row in rows]
    steps += [(job["added_at"], "job", job["id"], job["causation_id"]) for job in jobs]
    steps.sort(key=lambda step: step[0])

    kinds = {one: kind for _, kind, one, _ in steps}
    causes: dict[str, str | None] = {}
    for _, _, one, cause in steps:
        if cause and cause not in kinds:
            causes[cause] = None
        causes[one] = cause
    return [
        {"kind": kinds.get(one, "unknown"), "id": one, "depth": depth}
        for one, depth in in_causal_order(causes)
    ]


def lines(chain: Sequence[Document], events: Sequence[Document], jobs: Sequence[Document]) -> Lines:
    """Yield a line for each step, indented below its cause, and a line for each of its states."""
    by_id = {one["id"]: one for one in (*events, *jobs)}
    for step in chain:
        indent, found = "  " * min(step["depth"], _DEEPEST_INDENT), by_id.get(step["id"], {})
        if step["kind"] == "event":
            title, states = f"event {found['event_type']}", list(_event_states(found))
        elif step["kind"] == "job":
            title, states = f"job {found['type']}", [describe_job(found)]
        else:
            title, states = "not found", ["a finished job, a pruned event, or one that is stored elsewhere"]

        key = f"  key {found['key']}" if found.get("key") else ""
        yield excerpt(f"{indent}{title}{key}  {step['id']}")
        yield from (excerpt(f"{indent}| {state}") for state in states)


def describe_job(job: Document) -> str:
    """Describe the state of a job."""
    return f"queue {job['consumer']}: {_JOB_STATES[job['state']].format(**job)}{_failure(job)}"


def describe_state(state: Document) -> str:
    """Describe what one inbox has done with an event."""
    words = StateReason(state["reason"]).words if state["reason"] else "not in the inbox"
    return words + (f" at {state['at']}" if state["at"] else "") + _failure(state)


def _failure(state: Document) -> str:
    error = " ".join(state["error"].split())
    return f" after {count(state['attempts'], 'failed attempt')}: {error}" if error else ""


def _event_states(event: Document) -> Iterator[str]:
    row = event["row"]
    if row["refused"]:
        delivery = f"dead letter of the relay: {row['refused']}"
    elif event["records"]:
        delivery = "on Kafka"
    elif event["outcome"]:
        delivery = f"no record found ({event['outcome'].replace('_', ' ')})"
    else:
        delivery = "published" if row["relayed_at"] else "no record found"
    yield f"pipeline {event['pipeline']}: written at {row['occurred_at'] or 'an unknown time'}, {delivery}"

    for state in event["inbox"] or ():
        if state["reason"] and state["reason"] not in _NOT_MEANT:
            yield f"inbox {state['consumer'] or ''}".strip() + f": {describe_state(state)}"
