"""Render the definition of an adopted pipeline as commented YAML. Pure."""

from __future__ import annotations

import json
import re
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from outbox_connectors.definition_file.starting_file import scalar
from outbox_connectors.shared.text.masking import PROVIDER_REFERENCE
from outbox_pipeline.operations.adopt.corrections import Correction

Tree = dict[str, Any]

_COMMENTS: Final = {
    "pipeline": "Written by outboxctl adopt. Next: outboxctl plan, then outboxctl apply.",
    "postgres.admin": "A libpq connection string. Empty: libpq's own PGHOST, PGUSER and so on.",
    "postgres.connector": "How Kafka Connect reaches the database, taken from the connector.",
    "outbox.owner": "The table's current owner. A role listed here is trusted: its triggers may run with the "
    "rights of postgres.admin.",
    "outbox.columns": "From the Event Router's options. event_type and occurred_at are guessed by name.",
    "outbox.add_position": "relay, switch and recover need to sort the rows, by a numeric id or by this "
    "column. Adding it rewrites the table.",
    "outbox.add_constraints": "Reject new rows that Kafka cannot store; such a row stops the connector.",
    "record": "The format of the records that consumers receive today. apply refuses to change it.",
    "kafka.aggregates": "The existing topics that hold events.",
    "connect.keep": "Properties that apply leaves as they are: unset ones, literal secrets and references.",
    "connect.config": "The connector's other properties, kept as they are unless marked as unsafe.",
    "watch.ticker": "How often outboxctl watch sends a tick that advances the slot; off: it sends none.",
}
_VARIABLE_START: Final = re.compile(rf"(?!{PROVIDER_REFERENCE.pattern})\$\{{")


@dataclass(frozen=True, slots=True)
class Variable:
    """A reference to an environment variable in the definition file."""

    name: str
    default: str | None = None


def write(
    tree: Tree, corrections: Sequence[Correction] = (), comments: Mapping[str, str] | None = None
) -> str:
    """Render a definition file as YAML, with a comment that explains each corrected property.

    `comments` replace the usual ones, by the dotted name of the key.
    """
    reasons = {
        f"connect.config.{key}": f"Unsafe, apply corrects it: {one.cause}."
        for one in corrections
        for key in one.properties
    }
    shown = {**_COMMENTS, **reasons, **(comments or {})}
    sections = ("\n".join(_lines(key, value, (), shown)) for key, value in tree.items())
    return "\n\n".join(sections) + "\n"


def _lines(key: str, value: Any, parents: tuple[str, ...], comments: Mapping[str, str]) -> Iterator[str]:
    indent, path = "  " * len(parents), (*parents, key)
    comment = "".join(char if char.isprintable() else " " for char in comments.get(".".join(path), ""))
    yield from (f"{indent}# {line}" for line in textwrap.wrap(comment, 100))
    if isinstance(value, dict) and value:
        yield f"{indent}{scalar(key)}:"
        for name, member in value.items():
            yield from _lines(name, member, path, comments)
    else:
        yield f"{indent}{scalar(key)}: {_value(value)}"


def _value(value: Any) -> str:
    if isinstance(value, Variable):
        return scalar(
            f"${{{value.name}}}" if value.default is None else f"${{{value.name}:-{value.default}}}"
        )
    if isinstance(value, list):
        return f"[{', '.join(map(_value, value))}]"
    return scalar(_VARIABLE_START.sub("$${", value)) if isinstance(value, str) else json.dumps(value)
