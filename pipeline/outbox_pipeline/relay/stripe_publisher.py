"""Track the state of a stripe that a worker owns."""

from __future__ import annotations

from concurrent.futures import Future
from dataclasses import dataclass, field
from enum import StrEnum

from outbox_connectors.record import Row
from outbox_connectors.shared.service import backoff
from outbox_pipeline.destination import Producer
from outbox_pipeline.relay.batch_numbers import Progress
from outbox_pipeline.relay.poison import Search

FIRST_RETRY_SECONDS = 0.05
LONGEST_RETRY_SECONDS = 10.0


class Phase(StrEnum):
    """What a relay worker is currently doing with one of its stripes."""

    TAKING = "taking"  # a thread is fencing the previous owner
    READY = "ready"  # nothing is in flight
    SENDING = "sending"  # a thread is publishing a batch
    PAUSING = "pausing"  # a refused batch waits to be sent again


@dataclass(slots=True)
class StripePublisher:
    """The producer, in-flight batch and retry state of a stripe that this worker owns."""

    stripe: int
    producer: Producer
    future: Future[int | None] | None
    phase: Phase = Phase.TAKING
    progress: Progress = field(default_factory=Progress)
    rows: list[Row] = field(default_factory=list)  # the in-flight batch, numbered `progress.last`
    search: Search = field(default_factory=Search)
    may_have_rows: bool = True  # the outbox may have rows of this stripe
    to_release: bool = False  # to be released when nothing is in flight
    attempts: int = 0  # failed attempts to send the in-flight batch
    resume_at: float = 0.0  # when a pausing batch is sent again

    def pause(self, now: float) -> None:
        """Schedule the next attempt to send the batch, with exponential backoff."""
        self.attempts += 1
        delay = backoff.delay(self.attempts, FIRST_RETRY_SECONDS, LONGEST_RETRY_SECONDS)
        self.phase, self.resume_at = Phase.PAUSING, now + delay
