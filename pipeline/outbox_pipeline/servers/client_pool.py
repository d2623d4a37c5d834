"""Share Kafka clients among the pipelines and shards of a process.

Each client costs three threads and 400 kB.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Generic, TypeVar
from weakref import WeakValueDictionary

from outbox_connectors.definition import Kafka

Shared = TypeVar("Shared")


class PerCluster(Generic[Shared]):
    """A cache that holds one shared object per distinct kafka.client configuration.

    Credentials are part of the cache key. An object is evicted once nothing else references it.
    """

    def __init__(self, create: Callable[[], Shared]) -> None:
        self._create, self._lock = create, threading.Lock()
        self._objects: WeakValueDictionary[frozenset[tuple[str, str]], Shared] = WeakValueDictionary()

    def of(self, kafka: Kafka) -> Shared:
        """Return the object shared by all callers with these client settings, creating it if needed."""
        with self._lock:
            return self._objects.setdefault(frozenset(kafka.client.items()), self._create())


class ClientPool(Generic[Shared]):
    """A pool that lends each client to one thread at a time. It grows on demand and never blocks."""

    def __init__(self) -> None:
        self._idle: list[Shared] = []

    @contextmanager
    def borrowed(self, create: Callable[[], Shared]) -> Iterator[Shared]:
        """Lend a client for the duration of a `with` block.

        If the block raises, the client is discarded so that its pending errors do not reach the next user.
        """
        idle = self._idle
        try:
            client = idle.pop()
        except IndexError:
            client = create()
        yield client
        idle.append(client)

    def clear(self) -> None:
        """Drop the idle clients now. Borrowed clients are dropped when they are returned."""
        self._idle = []
