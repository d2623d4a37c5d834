"""Data classes for a plan: objects, their states, and the statements that apply would run. No I/O.

missing     apply creates the object
different   apply changes it, without dropping any data
blocked     apply cannot or must not change it; `why` gives the reason and `remedy` the fix
present     nothing to do
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Any

from psycopg import sql

from outbox_connectors.errors import ExitCode
from outbox_connectors.shared.text.shell import Outboxctl, outboxctl

HOLDS_EVENTS = "it holds events; --data removes it"
APPLY = outboxctl("apply")
_QUOTED_OR_SPACE = re.compile(r"""("[^"]*"|'[^']*')|(?:\s|--.*)+""")


class State(StrEnum):
    """How an object on the live system compares with the definition."""

    PRESENT = "present"
    MISSING = "missing"
    DIFFERENT = "different"
    BLOCKED = "blocked"


class ChangeKind(StrEnum):
    """The machine-readable category of a FieldChange."""

    OTHER = "other"
    PROPERTY = "property"  # of a connector or a topic
    PARTITION_COUNT = "partition_count"  # of a topic
    CONNECTOR_STATE = "connector_state"
    PASSWORD = "password"
    ROW_TRIGGER = "row_trigger"
    MISSING_COLUMN = "missing_column"
    MISSING_PARTITION = "missing_partition"
    PARTITION_PARAMETERS = "partition_parameters"  # the storage parameters of a new partition


@dataclass(frozen=True, slots=True)
class FieldChange:
    """A field whose live value (`have`) differs from the definition (`want`).

    `field` is a label for display, so code should test `kind` instead. `subject` is the name of the affected
    column, partition or property, if `kind` refers to one.
    """

    field: str
    have: str
    want: str
    kind: ChangeKind = ChangeKind.OTHER
    subject: str = ""

    @classmethod
    def of_property(cls, key: str, have: str, want: str) -> FieldChange:
        """Return the change of a property of a connector or a topic."""
        return cls(key, have, want, ChangeKind.PROPERTY, key)


@dataclass(frozen=True, slots=True)
class ObjectPlan:
    """The plan for one object: its state, its differences, and the statements that `apply` would run.

    `statement` is SQL or JSON for display and never contains a secret. `sql` holds the statements to execute.
    """

    kind: str
    name: str
    state: State
    changes: tuple[FieldChange, ...] = ()
    statement: str = ""
    why: str = ""
    remedy: str = ""
    warnings: tuple[str, ...] = ()
    unreachable: bool = False  # blocked because the object could not be read
    guarded: bool = False  # blocked because a change would replace a working object that apply did not create
    optional: bool = False  # delivery does not depend on the object, so `apply` only warns if it is blocked
    has_verdict: bool = False  # `status` reports the same fault, and also knows whether events were lost
    sql: tuple[sql.Composed, ...] = field(default=(), repr=False)
    # If only a missing privilege blocks the plan: the state that a role with that privilege would see.
    state_if_permitted: State | None = None

    def document(self) -> dict[str, Any]:
        """Return this object's entry in the output of `outboxctl plan --json`."""
        return {
            "kind": self.kind,
            "name": self.name,
            "state": self.state.value,
            "changes": [{"field": c.field, "have": c.have, "want": c.want} for c in self.changes],
            "statement": self.statement,
            "why": self.why,
            "remedy": self.remedy,
            "warnings": list(self.warnings),
            "unreachable": self.unreachable,
        }


@dataclass(frozen=True, slots=True)
class Plan:
    """All objects of a pipeline, in the order in which apply processes them."""

    objects: tuple[ObjectPlan, ...]
    command: Outboxctl = APPLY  # carries out the plan

    @property
    def differences(self) -> int:
        return sum(planned.state is not State.PRESENT for planned in self.objects)

    @property
    def exit_code(self) -> ExitCode:
        """The exit code for this plan.

        It is 6 if one of the pipeline's objects, such as a table or topic, could not be read. Otherwise it is
        3 if an object differs from the definition file, and 0 if all objects match.
        """
        if any(planned.unreachable for planned in self.objects):
            return ExitCode.UNREACHABLE
        return ExitCode.DIFFERENT if self.differences else ExitCode.OK

    def document(self) -> dict[str, Any]:
        """Return the JSON document of `outboxctl plan --json`."""
        return {
            "objects": [planned.document() for planned in self.objects],
            "differences": self.differences,
        }


@dataclass(frozen=True, slots=True)
class ProvisioningStep:
    """The functions that plan and apply the changes to one pipeline object, such as a slot or topic."""

    kind: str
    name: str
    plan: Callable[[], ObjectPlan]
    apply: Callable[[ObjectPlan], None]
    plan_afterwards: Callable[[], ObjectPlan] | None = None  # verifies after `apply`; by default `plan`


@dataclass(frozen=True, slots=True)
class Removal:
    """The action that `destroy` takes for one object. `why` holds a warning or the reason for keeping it."""

    kind: str
    name: str
    action: str  # "remove", "keep" or "absent"; "removed" once the removal is done
    why: str = ""

    @property
    def removes(self) -> bool:
        """Return whether the object is to be removed."""
        return self.action == "remove"

    def document(self) -> dict[str, Any]:
        """Return this object's fields as a dictionary for JSON output."""
        return {"kind": self.kind, "name": self.name, "action": self.action, "why": self.why}


@dataclass(frozen=True, slots=True)
class RemovalStep:
    """The functions that plan and carry out the removal of one object."""

    plan: Callable[[], Removal]
    remove: Callable[[], None]


class StillUsed(Exception):
    """Raised by `RemovalStep.remove` to keep an object that others depend on."""


def removal_of(kind: str, name: str, exists: bool, keep: str = "") -> Removal:
    """Plan the removal of an object. If `keep` gives a reason, the object is kept instead."""
    if not exists:
        return Removal(kind, name, "absent")
    return Removal(kind, name, "keep" if keep else "remove", keep)


def blocked(
    kind: str,
    name: str,
    why: str,
    remedy: str,
    *,
    changes: Iterable[FieldChange] = (),
    unreachable: bool = False,
) -> ObjectPlan:
    """Build the plan of an object that apply must not change."""
    return ObjectPlan(
        kind, name, State.BLOCKED, changes=tuple(changes), why=why, remedy=remedy, unreachable=unreachable
    )


def not_permitted(planned: ObjectPlan, why: str, remedy: str) -> ObjectPlan:
    """Mark a plan as blocked because the current role lacks a privilege."""
    refusal = blocked(planned.kind, planned.name, why, remedy, changes=planned.changes)
    return replace(refusal, warnings=planned.warnings, state_if_permitted=planned.state)


def text_of(statements: Sequence[sql.Composed]) -> str:
    """Format statements as a psql script."""
    return "\n".join(f"{statement.as_string(None).strip()};" for statement in statements)


def on_one_line(statements: Iterable[sql.Composable]) -> str:
    """Join SQL statements with semicolons into one line, dropping comments. Quoted text is unchanged."""
    texts = (statement.as_string(None) for statement in statements)
    return "; ".join(_QUOTED_OR_SPACE.sub(lambda found: found[1] or " ", text).strip() for text in texts)


def dollar_quote(text: str) -> str:
    """Return a dollar quote that does not occur in `text`. A quoted name can contain any characters."""
    quote = "$$"
    while quote in text:
        quote = f"{quote[:-1]}x$"
    return quote


def quoted(name: str) -> str:
    """Quote a name as an SQL identifier."""
    return sql.Identifier(name).as_string(None)
