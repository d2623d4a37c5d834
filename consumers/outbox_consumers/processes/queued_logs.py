"""Keep the application's logging through a QueueHandler working in a forked worker.

A QueueListener writes the queued records in a thread, and a forked process has none of its parent's threads.
"""

from __future__ import annotations

import gc
import logging
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from logging.handlers import QueueHandler, QueueListener
from queue import Queue, SimpleQueue
from typing import cast

log = logging.getLogger("outbox_consumers")


class QueuedLogs:
    """The application's QueueHandlers and their listeners. Create it in the parent, before forking."""

    def __init__(self) -> None:
        """Find the listener of each handler, and log a warning for a handler that has none."""
        self._listeners: dict[QueueHandler, QueueListener] = {}
        for handler in _handlers_with_local_queues():
            if listener := _listener_of(handler):
                self._listeners[handler] = listener
            else:
                log.warning(
                    "the workers' log records will be lost in %r, because workers are forked and no "
                    "QueueListener was found for its queue; use a multiprocessing.Queue, or run one worker",
                    handler,
                )

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Keep the listeners from writing during a fork, so that the child inherits no locked stream."""
        with ExitStack() as stack:
            for listener in self._listeners.values():
                for handler in listener.handlers:
                    handler.acquire()  # `logging` creates this lock anew in the child
                    stack.callback(handler.release)
            yield

    @contextmanager
    def listening(self) -> Iterator[None]:
        """Pass a child's records to the listeners, and wait for the last record when the block ends."""
        with ExitStack() as stack:
            for handler, listener in self._listeners.items():
                # The inherited queue may be locked, or hold records that the parent is going to write.
                handler.queue = records = SimpleQueue[logging.LogRecord]()
                restarted = QueueListener(records, cast("logging.Handler", listener))  # both have `handle`
                restarted.start()
                stack.callback(restarted.stop)
            yield


def _handlers_with_local_queues() -> set[QueueHandler]:
    """Return the QueueHandlers of all loggers, except those with a queue that other processes can read."""
    loggers = (logging.root, *logging.root.manager.loggerDict.values())
    handlers = (handler for logger in loggers for handler in getattr(logger, "handlers", ()))
    return {
        handler
        for handler in handlers
        if isinstance(handler, QueueHandler) and isinstance(handler.queue, Queue | SimpleQueue)
    }


def _listener_of(handler: QueueHandler) -> QueueListener | None:
    # A handler refers to its listener only if `dictConfig` has created both, on Python 3.12 or later.
    # `isinstance` is avoided, because it would evaluate lazy objects such as Django's settings.
    for candidate in (getattr(handler, "listener", None), *gc.get_objects()):
        if issubclass(type(candidate), QueueListener) and candidate.queue is handler.queue:
            return cast("QueueListener", candidate)
    return None
