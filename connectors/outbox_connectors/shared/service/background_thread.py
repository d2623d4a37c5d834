"""Run a function in a background thread and fetch its result later."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from threading import Thread
from typing import TypeVar

Result = TypeVar("Result")


def start(work: Callable[[], Result]) -> Future[Result]:
    """Run `work` in a daemon thread and return a Future for its result.

    The thread does not prevent the process from exiting, for example after Ctrl-C.
    """
    future: Future[Result] = Future()
    Thread(target=_run, args=(work, future), daemon=True).start()
    return future


def _run(work: Callable[[], Result], future: Future[Result]) -> None:
    try:
        future.set_result(work())
    except BaseException as error:
        future.set_exception(error)
        del future  # the traceback has this frame, and the cycle would keep the clients that `work` used
