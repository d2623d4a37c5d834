"""The connection class that all commands use. It checks tables before use, and enforces a response timeout.

Sessions do not find tables through `search_path`, so statements refer to them with `sql.Identifier`, which
always quotes. The cursors extract the quoted names from each statement, so callers need not request a check.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass
from functools import lru_cache
from math import inf
from typing import Any, Final, Self, TypeVar

import psycopg
from psycopg import sql
from psycopg.rows import TupleRow

from outbox_connectors.errors import Refused
from outbox_pipeline.servers import time_limits
from outbox_pipeline.servers.answers import note_answer
from outbox_pipeline.servers.postgres import trust

# A table that has passed the check can be changed only by a trusted role, or by a role granted TRIGGER on it.
RECHECK_SECONDS: Final = 10.0
_QUOTED: Final = r'"(?:[^"]|"")+"'
_TOKEN: Final = re.compile(
    rf"--[^\n]*|/\*.*?\*/|[Ee]'(?:[^'\\]|''|\\.)*'|'(?:[^']|'')*'|(?P<end>;)"
    rf"|(?P<qualified>{_QUOTED}\.{_QUOTED})|(?P<bare>{_QUOTED})|(?P<word>\w+)|\S",
    re.DOTALL,
)
_BEFORE_TABLE: Final = frozenset({"FROM", "JOIN", "INTO", "UPDATE", "TABLE", "ONLY", "COPY"})
_USES_ROWS: Final = frozenset({"SELECT", "WITH", "INSERT", "UPDATE", "DELETE", "TABLE", "COPY"})
# These evaluate nothing that belongs to a table. LOCK must also precede the query that takes the snapshot.
_RUNS_NO_CODE: Final = re.compile(r"LOCK|GRANT|REVOKE|COMMENT|DROP|(CREATE|ALTER) PUBLICATION")
Result = TypeVar("Result")


@dataclass(frozen=True, slots=True)
class NamedTables:
    """The quoted names in a statement that may refer to tables. The `required` tables must exist."""

    possible: tuple[str, ...]
    required: tuple[str, ...]


@lru_cache(maxsize=256)
def tables_in(statement: str) -> NamedTables:
    """Return the tables through which a statement could run code, ignoring comments and string literals.

    A quoted name is `possible` if it has a schema or follows a keyword such as FROM. A name that meets both
    conditions is also `required`, provided that the text is a single statement that reads or writes rows.
    Text with a semicolon is treated as a script, in which no name is required. A single statement that runs
    no code, such as LOCK or GRANT, yields no names.
    """
    possible: list[str] = []
    required: list[str] = []
    words: list[str] = []
    previous_token = ""
    is_script = False

    for token in _TOKEN.finditer(statement):
        if token["end"]:
            is_script = True
        elif token["word"]:
            words.append(token["word"].upper())
        elif token["qualified"] or (token["bare"] and previous_token in _BEFORE_TABLE):
            possible.append(token[0])
            if token["qualified"] and previous_token in _BEFORE_TABLE:
                required.append(token[0])
        previous_token = token[0].upper()

    if not is_script and _RUNS_NO_CODE.match(" ".join(words[:2])):
        return NamedTables((), ())
    uses_rows = not is_script and bool(words) and words[0] in _USES_ROWS
    return NamedTables(tuple(dict.fromkeys(possible)), tuple(required) if uses_rows else ())


class _NoAnswer(Exception):
    pass


class GuardedConnection(psycopg.Connection[TupleRow]):
    """A connection whose cursors raise Refused instead of sending a statement that could run untrusted code.

    A table is checked on first use and again after RECHECK_SECONDS. A table whose name came from a connector
    is checked before every statement.

    If a response takes longer than `answer_seconds`, the connection is closed and psycopg.OperationalError is
    raised. TCP keepalives cannot detect a hung server, because the server's kernel still responds to them.

    If a statement fails after waiting time_limits.LOCK_WAIT for a lock, the result of `describe_locks` is
    added to the error as a note. No note is added after a shorter timeout, because callers that set one
    handle the error themselves.
    """

    policy: trust.TrustPolicy = trust.NAMED_BY_OPERATOR
    answer_seconds: float | None = None
    describe_locks: Callable[[], str] | None = None

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.cursor_factory = _Cursor
        self.server_cursor_factory = _ServerCursor
        self._checked_at: dict[str, float] = {}
        note_answer()  # the successful login is a response

    @classmethod
    def connect(cls, *args: Any, **kwargs: Any) -> Self:
        """Connect, and keep our cursor class even if a tool such as OpenTelemetry passes another one."""
        conn = super().connect(*args, **kwargs)
        conn.cursor_factory = _Cursor
        return conn

    def check_statement(self, query: Any, *, has_parameters: bool) -> Any:
        """Check a statement's tables, and return it as str or bytes, ready to be sent.

        The check queries the catalogs. A success is cached for RECHECK_SECONDS if `policy.named_by_operator`
        is set. Raises Refused if a table could run an untrusted role's code, and psycopg's UndefinedTable if
        a required table does not exist.
        """
        text = query.as_string(self) if isinstance(query, sql.Composable) else query
        tables = tables_in(text.decode(self.info.encoding) if isinstance(text, bytes) else text)
        if has_parameters:
            tables = NamedTables(tuple(map(_as_sent, tables.possible)), tuple(map(_as_sent, tables.required)))

        now = time.monotonic()
        to_check = [
            name for name in tables.possible if now - self._checked_at.get(name, -inf) > RECHECK_SECONDS
        ]
        if not to_check:
            return text

        repeated = all(name in self._checked_at for name in to_check)
        result = trust.check(self, to_check, self.policy, repeated=repeated)
        trust.refuse_first(result.untrusted)
        for name in tables.required:
            if name in to_check and name not in result.existing:  # anybody might create it before it is read
                raise psycopg.errors.UndefinedTable(f"relation {_unquoted(name)} does not exist")

        if self.policy.named_by_operator:
            self._checked_at.update(dict.fromkeys(result.existing, now))
        return text

    def wait(self, gen: Generator[Any, Any, Result], *args: Any, **kwargs: Any) -> Result:
        """Wait for the server's response, enforcing `answer_seconds`. psycopg calls this for all I/O."""
        began = time.monotonic()
        if self.answer_seconds is not None:
            gen = _run_until(began + self.answer_seconds, gen)
        try:
            answer = super().wait(gen, *args, **kwargs)
        except _NoAnswer:
            self.close()
            raise psycopg.OperationalError(f"no answer within {self.answer_seconds:g} s") from None
        except psycopg.errors.LockNotAvailable as error:
            if self.describe_locks and time.monotonic() - began >= time_limits.LOCK_WAIT:
                error.add_note(self.describe_locks())
            raise
        note_answer()
        return answer


def _as_sent(name: str) -> str:
    """Return a name as the server receives it after psycopg has unescaped `%%` in a parameterized query."""
    if "%" in name.replace("%%", ""):
        raise Refused("a table with % in its name cannot be used", where=f"table {name}", remedy="rename it")
    return name.replace("%%", "%")


def _unquoted(name: str) -> str:
    """Return a qualified name as PostgreSQL's messages show it: "public.outbox"."""
    return name.replace('"."', ".")


def _run_until(deadline: float, operation: Generator[Any, Any, Result]) -> Generator[Any, Any, Result]:
    """Drive one of psycopg's operations, and raise _NoAnswer if it is unfinished after `deadline`.

    `deadline` is a time.monotonic() value. The deadline also works on an idle socket, because psycopg resumes
    the operation ten times a second even if no data arrives.
    """
    try:
        awaited = next(operation)
        while True:
            ready = yield awaited
            awaited = operation.send(ready)
            if time.monotonic() > deadline:
                raise _NoAnswer
    except StopIteration as finished:
        result: Result = finished.value
        return result


def _check_statement(cursor: psycopg.Cursor[Any], query: Any, params: object) -> Any:
    conn = cursor.connection
    assert isinstance(conn, GuardedConnection)
    return conn.check_statement(query, has_parameters=params is not None)


class _Cursor(psycopg.Cursor[Any]):
    def execute(self, query: Any, params: Any = None, **kwargs: Any) -> Self:
        return super().execute(_check_statement(self, query, params), params, **kwargs)

    def executemany(self, query: Any, params_seq: Any, **kwargs: Any) -> None:
        super().executemany(_check_statement(self, query, params_seq), params_seq, **kwargs)

    def stream(self, query: Any, params: Any = None, **kwargs: Any) -> Iterator[Any]:
        return super().stream(_check_statement(self, query, params), params, **kwargs)

    def copy(self, statement: Any, params: Any = None, **kwargs: Any) -> Any:
        return super().copy(_check_statement(self, statement, params), params, **kwargs)


class _ServerCursor(psycopg.ServerCursor[Any]):
    def execute(self, query: Any, params: Any = None, **kwargs: Any) -> Self:
        return super().execute(_check_statement(self, query, params), params, **kwargs)
