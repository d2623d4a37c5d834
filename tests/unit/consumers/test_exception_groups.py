"""Which exception of a group decides the outcome of an attempt."""

from __future__ import annotations

import psycopg
import pytest
from psycopg.errors import InFailedSqlTransaction, LockNotAvailable

from outbox_consumers.errors import NoConnection, Reject, Skip, Stopped
from outbox_consumers.failures.tracebacks import stored_traceback
from outbox_consumers.handlers.exception_groups import deciding_error, unwrapping_groups


@pytest.mark.parametrize(
    "errors",
    [
        [Skip(), Skip()],
        [LookupError(), Skip()],
        [Reject(), Skip(), LookupError()],
        [Reject(), InFailedSqlTransaction()],
        [LockNotAvailable(), InFailedSqlTransaction(), Reject()],
        [NoConnection("lost"), LockNotAvailable()],
        [psycopg.OperationalError("the connection is closed"), LookupError()],
        [Stopped("enough"), NoConnection("lost")],
    ],
    ids=repr,
)
def test_consumer_picks_the_same_error_from_an_exception_group_in_any_order_or_nesting(
    errors: list[Exception],
) -> None:
    nested = [ExceptionGroup("inner", [error]) for error in reversed(errors)]
    for members in errors, nested:
        assert type(deciding_error(ExceptionGroup("outer", members))) is type(errors[0])


def test_consumer_does_not_unwrap_an_exception_group_of_several_ordinary_errors() -> None:
    group = ExceptionGroup("tasks", [Skip(), LookupError(), ValueError()])
    with pytest.raises(ExceptionGroup) as raised, unwrapping_groups():
        raise group
    assert raised.value is group


@pytest.mark.parametrize("alone", [True, False])
def test_stored_traceback_includes_every_error_of_an_exception_group(alone: bool) -> None:
    reject, other = Reject("never"), LookupError("no such order")
    reject.__context__ = other if alone else None
    with pytest.raises(Reject), unwrapping_groups():
        raise ExceptionGroup("tasks", [reject] if alone else [reject, other])
    assert "LookupError: no such order" in str(stored_traceback(reject))
