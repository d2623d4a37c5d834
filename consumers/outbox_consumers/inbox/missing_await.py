"""Make `if function(...):` raise an error when `await` is missing, instead of always being true."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator
from functools import wraps
from typing import Any, NoReturn, TypeVar, cast

from outbox_consumers.errors import UsageError

F = TypeVar("F", bound=Callable[..., Any])


def refuses_truth_test(function: F) -> F:
    """Decorate an async function so that using its coroutine as a condition raises UsageError."""

    @wraps(function)
    def call(*arguments: Any, **options: Any) -> Any:
        return _CoroutineWithoutTruth(function(*arguments, **options))

    return cast(F, call)


class _CoroutineWithoutTruth(Coroutine[Any, Any, Any]):
    def __init__(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        self._coroutine = coroutine

    def __bool__(self) -> NoReturn:
        self._coroutine.close()  # the error replaces Python's warning
        raise UsageError(f"{self.__name__}() was not awaited", remedy="put `await` before the call")

    def __await__(self) -> Generator[Any, None, Any]:
        return self._coroutine.__await__()

    def send(self, value: Any) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._coroutine, name)  # its name and state, which asyncio and inspect read
