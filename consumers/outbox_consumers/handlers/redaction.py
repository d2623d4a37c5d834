"""Keep the data that a database error quotes out of logs, traces and messages.

PostgreSQL repeats the failing row in DETAIL and CONTEXT, and SQLAlchemy appends the parameters. All of that
follows the first line. Only a data exception also quotes a value in its first line.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache
from typing import Final

from outbox_connectors.shared.postgres.drivers import sqlstate_of
from outbox_consumers.handlers.retry import is_database_error

_DATA_EXCEPTION: Final = "22"  # the class of SQLSTATEs
_FROM_FIRST_QUOTE: Final = re.compile(r"""["'«»„“].*""")  # a value may have quotes and line breaks itself
_ARGUMENT: Final = re.compile(r"(invalid input for query argument \$\d+).*")  # asyncpg's own check


def text_of(error: BaseException) -> str:
    """Return the whole text of an exception, or an empty string if its `__str__` fails."""
    try:
        return str(error)
    except Exception:
        return ""


def redacted_text(error: BaseException) -> str:
    """Return the text of an exception without the data of a database error, even one that it quotes."""
    if _quotes_data(error):
        return _first_line(error)

    text = text_of(error)
    for cause in filter(_quotes_data, _chain(error)):
        for form in filter(None, (repr(cause), text_of(cause).strip())):
            text = text.replace(form, _first_line(cause))
    return text


def redacted(error: BaseException) -> BaseException:
    """Return `error`, or a stand-in for it if it involves a database error.

    A stand-in has the same class name, traceback and causes, each with its `redacted_text`.
    """
    errors = list(_chain(error))
    if not any(map(_quotes_data, errors)):
        return error

    copies = {
        id(one): _class_like(type(one).__module__, type(one).__qualname__)(redacted_text(one))
        for one in errors
    }
    for one in errors:
        copy = copies[id(one)].with_traceback(one.__traceback__)
        # A stand-in is no group, so the first member of a group becomes its cause.
        members = one.exceptions if isinstance(one, BaseExceptionGroup) else (None,)
        copy.__cause__ = copies.get(id(one.__cause__ or members[0]))
        copy.__context__ = copies.get(id(one.__context__))
        copy.__suppress_context__ = one.__suppress_context__ or copy.__cause__ is not None
    return copies[id(error)]


def _quotes_data(error: BaseException) -> bool:
    return is_database_error(error) or type(error).__module__ == "sqlalchemy.exc"


def _first_line(error: BaseException) -> str:
    line = _ARGUMENT.sub(r"\1", text_of(error).strip().partition("\n")[0])
    states = (sqlstate_of(one) or "" for one in _chain(error))
    if any(state.startswith(_DATA_EXCEPTION) for state in states):
        # SQLAlchemy puts "(class)" and "<class '...'>: " before the message of asyncpg.
        start = line.find("'>: ") + 1
        return line[: start + 1] + _FROM_FIRST_QUOTE.sub("...", line[start + 1 :])
    return line


def _chain(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception and all that are linked to it, each once."""
    seen: set[int] = set()
    waiting: list[BaseException | None] = [error]
    while waiting:
        if (one := waiting.pop()) is not None and id(one) not in seen:
            seen.add(id(one))
            yield one
            waiting += [one.__context__, one.__cause__]
            waiting += one.exceptions if isinstance(one, BaseExceptionGroup) else ()


@cache
def _class_like(module: str, name: str) -> type[Exception]:
    return type(name.rpartition(".")[2], (Exception,), {"__module__": module, "__qualname__": name})
