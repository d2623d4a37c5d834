"""Choose the exception in an ExceptionGroup that determines the outcome of an attempt."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from outbox_consumers.errors import InboxUnusable, NoConnection, Reject, Skip, Stopped
from outbox_consumers.handlers.retry import is_database_error, is_transient, unwrapped

# A temporary error comes before Reject, as in middleware: the next attempt shows whether Reject remains.
_PRECEDENCE: Final[tuple[Callable[[Exception], bool], ...]] = (
    lambda error: isinstance(error, Stopped | InboxUnusable),
    lambda error: isinstance(unwrapped(error), NoConnection),
    lambda error: is_transient(error, connected=True),
    lambda error: isinstance(error, Reject),
    lambda error: is_database_error(unwrapped(error)),  # the transaction knows if it has lost its connection
)


def deciding_error(group: ExceptionGroup[Exception]) -> Exception:
    """Return the exception that decides the outcome, or the group if it holds several ordinary errors.

    Skip is returned only if the group holds nothing else, so that Skip never hides a failure.
    """
    errors = _flattened(group)
    failures = [error for error in errors if not isinstance(error, Skip)]
    if not failures:
        return errors[0]
    for decides in _PRECEDENCE:
        for error in failures:
            if decides(error):
                return error
    return failures[0] if len(failures) == 1 else group


@contextmanager
def unwrapping_groups() -> Iterator[None]:
    """Replace an ExceptionGroup with the result of `deciding_error`. The traceback shows the other errors."""
    try:
        yield
    except ExceptionGroup as group:
        error = deciding_error(group)
        if error is group:
            raise
        context = error.__context__ if len(_flattened(group)) == 1 else group
        try:
            raise error
        finally:
            error.__context__ = context  # `raise` has replaced it


def _flattened(error: Exception) -> list[Exception]:
    if not isinstance(error, ExceptionGroup):
        return [error]
    return [leaf for member in error.exceptions for leaf in _flattened(member)]
