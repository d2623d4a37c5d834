"""Find the tables that a connector's heartbeat.action.query writes to, and the privileges that it needs.

This module is not an SQL parser. It recognizes only the usual forms of such a query, and does not detect
writes inside functions.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

_NAME: Final = r'(?:"(?:[^"]|"")+"|[\w$]+)'
_LITERAL_OR_COMMENT: Final = re.compile(r"'[^']*'|--[^\n]*")
_WRITE: Final = re.compile(
    r"\b(?:(INSERT) INTO|(DELETE) FROM|(MERGE) INTO|(TRUNCATE)(?: TABLE)?|(CREATE) TABLE(?: IF NOT EXISTS)?"
    rf"|(?<!DO )(?<!FOR )(?<!THEN )(UPDATE)) (?:ONLY )?((?:{_NAME}\.){{0,2}}{_NAME})",
    re.IGNORECASE,
)


@dataclass(frozen=True, slots=True)
class TableWrite:
    """A statement that writes to a table. `schema` is empty if the name is not qualified.

    `privileges` lists the privileges that the statement is known to need. CREATE is a privilege on the
    schema. `columns` is the column list of an INSERT, or None if there is no such list.
    """

    schema: str
    table: str
    privileges: tuple[str, ...]
    columns: tuple[str, ...] | None = None

    def is_to(self, name: str) -> bool:
        """Return whether the statement may write to the table `name`, which is schema.table."""
        schema, _, table = name.partition(".")
        return table == self.table and self.schema in ("", schema)


def writes_of(query: str) -> list[TableWrite]:
    """Return the writes of a query, which may have several statements."""
    text = " ".join(_LITERAL_OR_COMMENT.sub(" ", query).split())
    return [write for statement in text.split(";") for write in _writes_of_statement(statement)]


def _writes_of_statement(statement: str) -> Iterator[TableWrite]:
    matches = list(_WRITE.finditer(statement))
    for number, match in enumerate(matches, start=1):
        *verbs, name = match.groups()
        verb = "".join(filter(None, verbs)).upper()
        *_, schema, table = ("", *_names(name))
        clauses = statement[match.end() : matches[number].start() if number < len(matches) else None]

        listed = re.match(r" ?(?:\(([^)]*)\)|DEFAULT VALUES)", clauses, re.IGNORECASE)
        columns = _names(listed[1] or "") if listed and verb == "INSERT" else None
        yield TableWrite(schema, table, _privileges(verb, clauses.upper()), columns)


def _privileges(verb: str, clauses: str) -> tuple[str, ...]:
    """Return the privileges that a statement needs. `clauses` is the upper-case text after the table name."""
    if verb == "MERGE":
        return ("SELECT", *re.findall(r"\bTHEN (INSERT|UPDATE|DELETE)\b", clauses))

    privileges = [verb]
    if re.search(r"\bDO UPDATE\b", clauses):
        privileges.append("UPDATE")
    # A statement needs SELECT on the columns that it reads.
    reads = r"\bON CONFLICT ?(\(|ON\b)" if verb == "INSERT" else r"\bWHERE (?!TRUE\b|\d)"
    if re.search(reads, clauses):
        privileges.append("SELECT")
    return tuple(privileges)


def _names(text: str) -> tuple[str, ...]:
    """Return the identifiers in `text`. Quotes are removed, and unquoted names are folded to lower case."""
    names = re.findall(_NAME, text)
    return tuple(
        name[1:-1].replace('""', '"') if name.startswith('"') else name.encode().lower().decode()
        for name in names
    )
