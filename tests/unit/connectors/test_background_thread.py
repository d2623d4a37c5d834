"""Work in a background thread."""

from __future__ import annotations

import gc
import weakref

from outbox_connectors.shared.service import background_thread
from support.waiting import until


class Client:
    """Like a Kafka client, it closes when nothing refers to it."""


def test_objects_of_a_failed_background_thread_are_freed_without_garbage_collection() -> None:
    used: weakref.WeakSet[Client] = weakref.WeakSet()

    def work() -> None:
        client = Client()
        used.add(client)
        raise ValueError("no answer")

    gc.disable()
    try:
        assert isinstance(background_thread.start(work).exception(), ValueError)
        until(lambda: not used, "the client is freed")
    finally:
        gc.enable()
