"""Publish outbox rows to a RabbitMQ exchange, at least once and in order for each aggregate.

RabbitMQ may reject one message and accept the next, for example when a full queue has room again.
A later event could then overtake an earlier one. To prevent this, an event is sent only after
RabbitMQ has confirmed the previous event of the same aggregate. Events of different aggregates are
sent together.

If one queue rejects a message (nack), the other queues keep it, and get a duplicate with each further
attempt. So a stripe limits its unconfirmed messages to a window, which is one message at first and after
each failure, and grows with each success.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping, Sequence
from threading import Event, Lock
from typing import Final

from outbox_connectors.definition import RabbitMQ
from outbox_connectors.record import Row
from outbox_connectors.shared.clients.amqp_message import row_message, why_unsendable
from outbox_pipeline.errors import Unreachable
from outbox_pipeline.relay.producer import BrokenRows
from outbox_pipeline.relay.progress import Abandoned
from outbox_pipeline.servers import Say

MAX_WINDOW: Final = 10_000
QUEUE_CHECK_SECONDS: Final = 1.0  # between two checks that the queues of `relay.queues` exist
_SLOWEST_WITH_PROGRESS: Final = 5  # attempts; the pause is then 1.6 s
_DELIVERED_PER_REJECTED: Final = 4


class UnconfirmedBatch(Unreachable):
    """RabbitMQ did not confirm all rows of a batch. This attempt `delivered` some and had some `rejected`."""

    def __init__(self, problem: str, *, delivered: int = 0, rejected: int = 0) -> None:
        super().__init__(problem)
        self.delivered, self.rejected = delivered, rejected

    def attempts_to_count(self, earlier: int) -> int:
        """Return how many of the `earlier` failed attempts count towards the next pause.

        The pause adapts to the reader of a full queue: it grows until the queue has room for several times as
        many messages as it then rejects, and shrinks from there.
        """
        if not self.delivered:
            return earlier
        worthwhile = self.delivered >= _DELIVERED_PER_REJECTED * self.rejected
        return max(0, min(earlier, _SLOWEST_WITH_PROGRESS) - (2 if worthwhile else 0))


def rounds(rows: Iterable[Row]) -> list[list[Row]]:
    """Split rows into rounds, where round n contains the nth row of each aggregate. Pure."""
    found: list[list[Row]] = []
    counts: dict[tuple[str, str], int] = {}
    for row in rows:
        aggregate = row.aggregate_type, row.aggregate_id
        earlier = counts.get(aggregate, 0)
        counts[aggregate] = earlier + 1
        if earlier == len(found):
            found.append([])
        found[earlier].append(row)
    return found


class SharedExchange:
    """The RabbitMQ connection shared by a worker's stripes.

    A problem that affects several stripes is reported only once.
    """

    def __init__(self, broker: RabbitMQ, pipeline: str, say: Say) -> None:
        from outbox_pipeline.servers.rabbitmq.confirms import ConfirmingConnection
        from outbox_pipeline.servers.rabbitmq.exchange import ExchangeClient

        self.broker = broker
        self.connection = ConfirmingConnection(broker, f"outboxctl relay {pipeline}", say)
        self._say = say
        self._problems: dict[int, str] = {}
        self._lock = Lock()
        self._client, self._client_lock = ExchangeClient(broker), Lock()
        self._next_queue_check = 0.0

    def close(self) -> None:
        """Close the connections."""
        self.connection.close()
        with self._client_lock:
            self._client.close()

    def require_queues(self) -> None:
        """Raise Unreachable if a queue of `relay.queues` is missing. A success is valid for a second."""
        with self._client_lock:
            if time.monotonic() >= self._next_queue_check:
                self._client.require_queues()
                self._next_queue_check = time.monotonic() + QUEUE_CHECK_SECONDS

    def report_failure(self, stripe: int, error: Unreachable) -> None:
        """Record a stripe's error, and print it unless the same problem has already been reported.

        Two errors count as the same problem if they have the same `remedy` text.
        """
        with self._lock:
            if error.remedy not in self._problems.values():
                self._say(f"{error}; the rows wait in the outbox")
            self._problems[stripe] = error.remedy

    def report_success(self, stripe: int) -> None:
        """Clear a stripe's error, and print a recovery message if it was the last failing stripe."""
        with self._lock:
            if self._problems.pop(stripe, None) is not None and not self._problems:
                self._say(f"{self.broker}: confirms messages again")

    def forget(self, stripe: int) -> None:
        """Clear the recorded error of a stripe that the worker no longer owns."""
        with self._lock:
            self._problems.pop(stripe, None)


class ExchangeProducer:
    """Publishes the batches of one stripe on a dedicated RabbitMQ channel."""

    def __init__(self, exchange: SharedExchange, stripe: int) -> None:
        self._exchange, self._stripe = exchange, stripe
        self._batch = 0
        self._delivered: set[str] = set()  # ids already delivered from the current batch
        self._sent: set[str] = set()  # ids of the current batch that the broker may have received
        self._window = 1
        self.sent_again = 0  # messages; the worker reads and resets it between two calls of `send`
        self.abandoned = Event()

    def stuck(self, now: float) -> bool:
        """Return False: calls cannot hang, because the connection enforces its own timeouts."""
        return False

    def take_over(self) -> int | None:
        """Return None, because RabbitMQ cannot tell which batch it received last.

        The stripe's new owner therefore repeats a batch that may have been published already.
        """
        return None

    def send(self, rows: Sequence[Row], n: int) -> None:
        """Publish `rows` and wait until RabbitMQ has confirmed every row and routed it to a queue.

        `n` is the batch number. A retry with the same number skips the rows that were already delivered.

        Raises BrokenRows if some rows cannot be routed or sent. Raises UnconfirmedBatch if confirmations are
        missing. Raises Abandoned if the relay worker is no longer waiting for this call to finish.
        """
        if n != self._batch:
            self._batch, self._delivered, self._sent = n, set(), set()
        try:
            self._exchange.require_queues()
        except Unreachable as error:
            raise self._unconfirmed(error) from error
        before = len(self._delivered)
        for waiting in rounds(row for row in rows if row.id not in self._delivered):
            messages = [row_message(row, self._exchange.broker.routing_key) for row in waiting]
            _refuse(rows, {one.message_id: cause for one in messages if (cause := why_unsendable(one))})
            while messages:
                if self.abandoned.is_set():
                    raise Abandoned("the worker has stopped waiting")
                some, messages = messages[: self._window], messages[self._window :]
                confirms = self._exchange.connection.publish(self._stripe, some)
                self.sent_again += len(confirms.sent & self._sent)
                self._sent |= confirms.sent
                self._delivered |= confirms.delivered
                if confirms.error is not None:
                    self._window = 1
                elif len(some) == self._window:
                    self._window = min(MAX_WINDOW, self._window + max(1, self._window // 4))
                _refuse(rows, confirms.undeliverable)
                if confirms.error is not None:
                    rejected = len(confirms.sent - confirms.delivered)
                    raise self._unconfirmed(confirms.error, len(self._delivered) - before, rejected)
        self._exchange.report_success(self._stripe)

    def _unconfirmed(self, error: Unreachable, delivered: int = 0, rejected: int = 0) -> UnconfirmedBatch:
        if not self.abandoned.is_set():
            self._exchange.report_failure(self._stripe, error)
        return UnconfirmedBatch(error.problem, delivered=delivered, rejected=rejected)


def _refuse(rows: Sequence[Row], causes: Mapping[str, str]) -> None:
    if causes:
        raise BrokenRows([(at, causes[row.id]) for at, row in enumerate(rows) if row.id in causes])
