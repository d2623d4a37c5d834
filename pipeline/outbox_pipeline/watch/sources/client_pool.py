"""Share Kafka clients among the pipelines and shards of a process. Each costs three threads and 400 kB."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Generic, TypeVar
from weakref import WeakValueDictionary

from outbox_connectors.definition import Kafka

Shared = TypeVar("Shared")


class PerCluster(Generic[Shared]):
    """Keeps one object for each value of kafka.client, login included, while anybody refers to it."""

    def __init__(self, create: Callable[[], Shared]) -> None:
        self._create, self._lock = create, threading.Lock()
        self._objects: WeakValueDictionary[frozenset[tuple[str, str]], Shared] = WeakValueDictionary()

    def of(self, kafka: Kafka) -> Shared:
        """Return the object shared by all callers with these client settings, creating it if needed."""
        with self._lock:
            return self._objects.setdefault(frozenset(kafka.client.items()), self._create())


class ClientPool(Generic[Shared]):
    """Clients that are used by one thread at a time. Nobody waits for one: the pool grows as needed."""

    def __init__(self) -> None:
        self._idle: list[Shared] = []

    @contextmanager
    def borrowed(self, create: Callable[[], Shared]) -> Iterator[Shared]:
        """Lend a client for a block. After an exception it is dropped, with the errors it may still hold."""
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
