"""Say why a relay's worker is waiting for Kafka.

A producer retries in the background, and reports a broker that is down or a refused login only to an
`error_cb`. The relay's producers cannot have one (see `producers`), so a separate client finds the reason.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from threading import Event, Thread
from typing import Final

from confluent_kafka import KafkaException

from outbox_connectors.definition import Kafka
from outbox_connectors.errors import OutboxError
from outbox_pipeline.servers import OnProgress
from outbox_pipeline.servers.kafka import open_administrator, place

SLOW_SECONDS: Final = 5.0  # how long a producer may wait before the reason is looked for
CHECK_SECONDS: Final = 2.0  # between two checks
ANSWER_SECONDS: Final = 5.0  # for the brokers' answer to the separate client


class OutageReporter:
    """Prints each reason for an outage once, and prints its end. Shared by a worker's stripes.

    It runs a thread for the duration of a `with` block, and contacts Kafka only when a producer is slow.
    """

    def __init__(self, kafka: Kafka, on_progress: OnProgress) -> None:
        self._kafka, self._on_progress = kafka, on_progress
        self._waiting_since: dict[object, float] = {}
        self._stopped = Event()
        self._thread = Thread(target=self._run, name="kafka-outages", daemon=True)

    def __enter__(self) -> OutageReporter:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join(2 * ANSWER_SECONDS)  # the user's `oauth_cb` may never return

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Note that the calling producer waits for Kafka until the block ends."""
        call = object()
        self._waiting_since[call] = time.monotonic()
        try:
            yield
        finally:
            del self._waiting_since[call]

    def _run(self) -> None:
        reported: OutboxError | None = None
        while not self._stopped.wait(CHECK_SECONDS):
            if reported is None and not self._is_slow(time.monotonic()):
                continue

            problem = _find_problem(self._kafka)
            if self._stopped.is_set():
                return

            # The text of an error varies from one attempt to the next, but its remedy does not.
            if problem is not None and (reported is None or problem.remedy != reported.remedy):
                self._on_progress(f"{problem}; the rows wait in the outbox")
            elif problem is None and reported is not None:
                self._on_progress(f"{place(self._kafka)}: answers again")
            reported = problem

    def _is_slow(self, now: float) -> bool:
        # A copy, because the stripes' threads change the original.
        return any(now - since > SLOW_SECONDS for since in self._waiting_since.copy().values())


def _find_problem(kafka: Kafka) -> OutboxError | None:
    """Return why a new client gets no answer from Kafka, or None if it gets one. This needs no ACL."""
    try:
        admin = open_administrator(kafka)
        with suppress(KafkaException):  # an error from a broker is an answer too
            admin.wait(admin.client.describe_cluster(request_timeout=ANSWER_SECONDS), ANSWER_SECONDS)
    except OutboxError as error:
        return error
    return None
