"""Publish outbox rows to a RabbitMQ exchange, at least once and in order for each aggregate.

RabbitMQ may reject one message and accept the next, for example when a full queue has room again.
A later event could then overtake an earlier one. To prevent this, an event is sent only after
RabbitMQ has confirmed the previous event of the same aggregate. Events of different aggregates are
sent together.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from threading import Event, Lock

from outbox_connectors.clients.amqp_message import row_message, why_unsendable
from outbox_connectors.definition import RabbitMQ
from outbox_connectors.record import Row
from outbox_pipeline.errors import Unreachable
from outbox_pipeline.relay.producer import BrokenRows
from outbox_pipeline.relay.progress import Abandoned


class Unconfirmed(Unreachable):
    """RabbitMQ did not confirm all rows of a batch.

    `progressed` is True if this attempt delivered at least one row.
    """

    def __init__(self, problem: str, *, progressed: bool) -> None:
        super().__init__(problem)
        self.progressed = progressed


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
    """The RabbitMQ connection shared by a worker's shards.

    A problem that affects several shards is reported only once.
    """

    def __init__(self, broker: RabbitMQ, pipeline: str, say: Callable[[str], None]) -> None:
        from outbox_pipeline.servers.rabbitmq.confirms import ConfirmingConnection

        self.broker = broker
        self.connection = ConfirmingConnection(broker, f"outboxctl relay {pipeline}", say)
        self._say = say
        self._problems: dict[int, str] = {}
        self._lock = Lock()

    def report_failure(self, shard: int, error: Unreachable) -> None:
        """Record a shard's error, and print it unless the same problem has already been reported.

        Two errors count as the same problem if they have the same `remedy` text.
        """
        with self._lock:
            if error.remedy not in self._problems.values():
                self._say(f"{error}; the rows wait in the outbox")
            self._problems[shard] = error.remedy

    def report_success(self, shard: int) -> None:
        """Clear a shard's error, and print a recovery message if it was the last failing shard."""
        with self._lock:
            if self._problems.pop(shard, None) is not None and not self._problems:
                self._say(f"{self.broker}: confirms messages again")

    def forget(self, shard: int) -> None:
        """Clear the recorded error of a shard that the worker no longer owns."""
        with self._lock:
            self._problems.pop(shard, None)


class ExchangeProducer:
    """Publishes the batches of one shard on a dedicated RabbitMQ channel."""

    def __init__(self, exchange: SharedExchange, shard: int) -> None:
        self._exchange, self._shard = exchange, shard
        self._batch = 0
        self._delivered: set[str] = set()  # ids already delivered from the current batch
        self.abandoned = Event()

    def stuck(self, now: float) -> bool:
        """Return False: calls cannot hang, because the connection enforces its own timeouts."""
        return False

    def take_over(self) -> int | None:
        """Return None, because RabbitMQ cannot tell which batch it received last.

        The shard's new owner therefore repeats a batch that may have been published already.
        """
        return None

    def send(self, rows: Sequence[Row], n: int) -> None:
        """Publish `rows` and wait until RabbitMQ has confirmed every row and routed it to a queue.

        `n` is the batch number. A retry with the same number skips the rows that were already delivered.

        Raises BrokenRows if some rows cannot be routed or sent. Raises Unconfirmed if confirmations are
        missing. Raises Abandoned if the relay worker is no longer waiting for this call to finish.
        """
        if n != self._batch:
            self._batch, self._delivered = n, set()
        before = len(self._delivered)
        for some in rounds(row for row in rows if row.id not in self._delivered):
            if self.abandoned.is_set():
                raise Abandoned("the worker has stopped waiting")
            messages = [row_message(row, self._exchange.broker.routing_key) for row in some]
            _refuse(rows, {one.message_id: cause for one in messages if (cause := why_unsendable(one))})
            confirms = self._exchange.connection.publish(self._shard, messages)
            self._delivered |= confirms.delivered
            _refuse(rows, confirms.undeliverable)
            if confirms.error is not None:
                if not self.abandoned.is_set():
                    self._exchange.report_failure(self._shard, confirms.error)
                raise Unconfirmed(confirms.error.problem, progressed=len(self._delivered) > before)
        self._exchange.report_success(self._shard)


def _refuse(rows: Sequence[Row], causes: Mapping[str, str]) -> None:
    if causes:
        raise BrokenRows([(at, causes[row.id]) for at, row in enumerate(rows) if row.id in causes])
