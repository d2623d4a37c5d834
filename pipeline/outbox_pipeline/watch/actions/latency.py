"""Measure commit-to-Kafka latency by timing the heartbeats that keep an idle slot advancing."""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from itertools import product

from outbox_connectors.definition import Kafka
from outbox_connectors.errors import AccessDenied, OutboxError
from outbox_pipeline.connect.heartbeats import Heartbeat
from outbox_pipeline.servers.kafka import PerCluster
from outbox_pipeline.servers.kafka.topic_reader import Reader

MAX_IN_FLIGHT = 32  # remember at most this many heartbeats in flight; older ones are treated as lost
READ_SECONDS = 0.2
PAUSE_SECONDS = 5.0  # before Kafka is tried again


class LatencyProbe:
    """Measures how long heartbeats take to travel from PostgreSQL to Kafka.

    The methods `note_sent` and `run` may be called from different threads.
    """

    def __init__(self, topic: str, clock: Callable[[], float] = time.monotonic) -> None:
        self.topic = topic
        self._clock = clock
        self._lock = threading.Lock()
        self._in_flight: dict[Heartbeat, float] = {}  # when each was sent
        self._latest: tuple[float, float] | None = None  # (latency in seconds, when it arrived)

    def note_sent(self, heartbeat: Heartbeat) -> None:
        with self._lock:
            self._in_flight[heartbeat] = self._clock()
            while len(self._in_flight) > MAX_IN_FLIGHT:
                del self._in_flight[next(iter(self._in_flight))]

    def note_arrival(self, value: bytes | None) -> None:
        now = self._clock()
        with self._lock:
            found = next((heartbeat for heartbeat in self._in_flight if heartbeat.is_in(value)), None)
            if found is not None:
                self._latest = (now - self._in_flight[found], now)
                self._in_flight = {t: at for t, at in self._in_flight.items() if t.position > found.position}

    def forget(self) -> None:
        with self._lock:
            self._in_flight, self._latest = {}, None

    def seconds(self, within: float) -> float | None:
        """Return the latency from commit to Kafka in seconds, or None if it is unknown.

        Normally the result is the time that the latest delivered heartbeat took to reach Kafka.

        During a stall, the result is the age of the oldest undelivered heartbeat instead. A stall is assumed
        if a heartbeat has been in flight for more than `within` seconds, or if no heartbeat has arrived in
        the last `within` seconds.
        """
        now = self._clock()
        with self._lock:
            waiting = now - next(iter(self._in_flight.values())) if self._in_flight else 0.0
            taken = self._latest[0] if self._latest and now - self._latest[1] <= within else None
        if taken is None:
            return waiting or None
        return max(taken, waiting) if waiting > within else taken

    def run(self, kafka: Kafka, stopped: threading.Event) -> None:
        """Read the topic until `stopped` is set; retry while Kafka or the topic is not available."""
        _READERS.of(kafka).serve(self, kafka, stopped)


class _TickReader:
    """Lets all `LatencyProbe` objects of a Kafka cluster share one consumer.

    Each probe calls `serve` in its own thread, but only one thread reads at a time. When that thread stops,
    another takes over.
    """

    def __init__(self) -> None:
        self._probes: set[LatencyProbe] = set()
        self._reading = threading.Lock()

    def serve(self, probe: LatencyProbe, kafka: Kafka, stopped: threading.Event) -> None:
        self._probes.add(probe)
        try:
            while not stopped.is_set():
                if self._reading.acquire(blocking=False):
                    try:
                        with suppress(OutboxError), Reader(kafka) as reader:
                            self._read(reader, stopped)
                    finally:
                        self._reading.release()
                stopped.wait(PAUSE_SECONDS)
        finally:
            self._probes.discard(probe)

    def _read(self, reader: Reader, stopped: threading.Event) -> None:
        probes = self._probes.copy()
        found, looked_at = reader.follow(_topics_of(probes), from_end=True), time.monotonic()
        while not stopped.is_set():
            if joined := self._probes.copy() - probes:
                found = reader.follow(_topics_of(joined), from_end=True)
                probes = (probes | joined) & self._probes.copy()
                for probe in joined:
                    probe.forget()  # its first heartbeat may have arrived before its topic was read
            if time.monotonic() - looked_at >= PAUSE_SECONDS and any(
                one.topic not in found for one in probes
            ):
                found, looked_at = reader.follow(_topics_of(probes)), time.monotonic()
            with suppress(AccessDenied):  # if one topic is forbidden, keep reading the others
                for record, probe in product(reader.read(READ_SECONDS), probes):
                    if record.topic == probe.topic:
                        probe.note_arrival(record.value)


def _topics_of(probes: set[LatencyProbe]) -> re.Pattern[str]:
    return re.compile("|".join(re.escape(probe.topic) for probe in probes))


_READERS = PerCluster(_TickReader)
