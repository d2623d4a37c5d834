"""Wait for responses from servers. Delays within this process do not count towards the timeout."""

from __future__ import annotations

from collections.abc import Callable, Collection
from concurrent.futures import wait
from contextvars import copy_context
from functools import partial
from typing import Final

from outbox_connectors.shared.service import background_thread
from outbox_pipeline.servers.answers import Answers

SLICE_SECONDS: Final = 0.1
SLOWEST_SECONDS: Final = 30.0  # total limit for a source's requests, even if the server keeps responding


class PendingLook:
    """Runs a source's `look` method immediately in a background thread. `future` holds the result."""

    def __init__(self, look: Callable[[], object]) -> None:
        self.answers = Answers()
        self.too_slow = False  # the last wait ended although the server was still answering
        self.future = background_thread.start(partial(copy_context().run, self._run, look))

    def _run(self, look: Callable[[], object]) -> object:
        with self.answers:
            return look()

    @property
    def has_failed(self) -> bool:
        return self.future.done() and self.future.exception() is not None


def await_looks(looks: Collection[PendingLook], silence_seconds: float) -> float:
    """Wait until each request has finished, or its server has been silent for `silence_seconds`.

    Even if a server keeps responding, the wait ends after SLOWEST_SECONDS or `silence_seconds`, whichever is
    longer. Time is counted in short fixed slices, which excludes time that the process spends waiting for a
    CPU. Returns the number of seconds counted.
    """
    counted = 0.0
    slice_seconds = min(SLICE_SECONDS, silence_seconds)
    heard = {look: (look.answers.last_at, 0.0) for look in looks}  # the last answer, and `counted` by then

    awaited = [look for look in looks if not look.future.done()]
    while awaited and counted < max(SLOWEST_SECONDS, silence_seconds):
        wait([look.future for look in awaited], slice_seconds)
        counted += slice_seconds

        for look in awaited:
            if (last_at := look.answers.last_at) != heard[look][0]:
                heard[look] = last_at, counted
        awaited = [
            look for look in awaited if not look.future.done() and counted < heard[look][1] + silence_seconds
        ]

    for look in looks:
        look.too_slow = look in awaited
    return counted
