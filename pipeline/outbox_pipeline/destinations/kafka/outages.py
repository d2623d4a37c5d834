"""Find out why a relay's worker is waiting for Kafka, and decide how long a request may wait.

A producer retries in the background, and reports an unavailable broker or a rejected login only through
`error_cb`. The relay's producers cannot use that callback (see `producers`), so a new client probes Kafka:

- If Kafka responds, only one connection, broker or topic has a problem. The request is abandoned at its time
  limit, and a new producer sends its rows again.
- If Kafka does not respond, a new producer would only cause duplicates. The worker is marked as cut off, and
  the request waits until Kafka is back or another worker can take over the stripe.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import inf
from threading import Event, Lock, Thread
from typing import Final

from confluent_kafka.admin import TopicMetadata

from outbox_connectors.definition import Kafka
from outbox_connectors.errors import OutboxError
from outbox_connectors.shared.service import backoff
from outbox_connectors.shared.text.formatting import OnProgress
from outbox_pipeline.servers.kafka import open_administrator, place

# Kafka replaces a silent leader after 9 seconds (broker.session.timeout.ms).
FIRST_LIMIT_SECONDS: Final = 10.0
LONGEST_LIMIT_SECONDS: Final = 160.0
SLOW_SECONDS: Final = 5.0  # how long a producer may wait before the reason is looked for
CHECK_SECONDS: Final = 2.0  # between two checks
ANSWER_SECONDS: Final = 5.0  # for the brokers' answer to the new client


def reach_brokers(kafka: Kafka, seconds: float) -> Mapping[str, TopicMetadata]:
    """Check that a broker responds at its advertised address, and return the visible topics.

    The bootstrap address can work even if the advertised addresses do not. Each of the two checks raises
    Unreachable after `seconds`.
    """
    brokers = open_administrator(kafka).read_metadata(seconds).brokers.values()
    addresses = (
        f"[{one.host}]:{one.port}" if ":" in str(one.host) else f"{one.host}:{one.port}" for one in brokers
    )
    advertised = replace(kafka, client={**kafka.client, "bootstrap.servers": ",".join(addresses)})
    return open_administrator(advertised).read_metadata(seconds).topics


@dataclass(slots=True)
class TimeLimit:
    """The timeout for a worker's produce requests. All times are time.monotonic() values."""

    responded_at: float = -inf  # when a new client last reached Kafka
    failed_at: float = -inf  # when a new client last failed to reach Kafka

    def is_exceeded(self, sent_at: float, failures: int, now: float) -> bool:
        """Return whether a request has timed out. The limit doubles with each earlier failure."""
        limit = backoff.delay(failures + 1, FIRST_LIMIT_SECONDS, LONGEST_LIMIT_SECONDS)

        # The time starts again after an outage, so that the producer can reconnect.
        since = max(sent_at, self.failed_at)
        return self.responded_at > since and now - since > limit


class OutageMonitor:
    """Probes Kafka while a producer is waiting, and logs the start and end of each outage.

    The probes run in a background thread for the duration of a `with` block. Thread-safe.
    """

    def __init__(self, kafka: Kafka, on_progress: OnProgress) -> None:
        self.time_limit = TimeLimit()
        self.topics: Mapping[str, TopicMetadata] = {}  # as of the last successful check
        self._kafka, self._on_progress = kafka, on_progress
        self._outage: str | None = None  # the code of its error
        self._confirmed_at = -inf
        self._lock = Lock()
        self._check_wanted, self._stopped = Event(), Event()
        self._thread = Thread(target=self._run, name="kafka-outages", daemon=True)

    def __enter__(self) -> OutageMonitor:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        # No client should outlive the interpreter, but the user's `oauth_cb` may never return.
        self._thread.join(2 * ANSWER_SECONDS)

    def is_cut_off(self) -> bool:
        """Return whether Kafka is unreachable both for the producers and for a new client."""
        return self._outage is not None

    def request_check(self) -> None:
        self._check_wanted.set()

    def note_confirmation(self, now: float) -> None:
        self._confirmed_at = now
        self._set_outage(None)

    def _run(self) -> None:
        while not self._stopped.wait(CHECK_SECONDS):
            if self._check_wanted.is_set() or self.is_cut_off():
                self._check_wanted.clear()
                self._check()

    def _check(self) -> None:
        try:
            self.topics = reach_brokers(self._kafka, ANSWER_SECONDS)
        except OutboxError as error:
            self.time_limit.failed_at = time.monotonic()
            # Open connections can work while a new one fails, for example after a change of password.
            if self.time_limit.failed_at - self._confirmed_at > FIRST_LIMIT_SECONDS:
                self._set_outage(error)
        else:
            self.time_limit.responded_at = time.monotonic()
            self._set_outage(None)

    def _set_outage(self, error: OutboxError | None) -> None:
        with self._lock:
            if error is not None and error.code != self._outage:
                self._on_progress(f"warning: {error}; the rows wait in the outbox")
            elif error is None and self.is_cut_off():
                self._on_progress(f"{place(self._kafka)}: is reachable again")
            self._outage = error.code if error else None
