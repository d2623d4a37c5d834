"""Publish outbox rows to a RabbitMQ exchange, at least once and in order for each aggregate.

RabbitMQ may reject one message and accept the next, for example when a full queue has room again.
A later event could then overtake an earlier one. To prevent this, an event is sent only after
RabbitMQ has confirmed the previous event of the same aggregate. Events of different aggregates are
sent together.

If one queue rejects a message (nack), the other queues keep it, and receive a duplicate with each retry. A
stripe therefore limits the number of unconfirmed messages. The limit starts at one, grows with each success,
and is reset to one after a failure.

RabbitMQ confirms a persistent message once all of its queues have stored it. A mandatory message that reaches
no queue is first returned and then also confirmed (https://www.rabbitmq.com/docs/confirms).

pika is not thread-safe, so all pika calls run on one event loop thread.
"""

from __future__ import annotations

import re
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile
from threading import Event, Lock, Thread
from typing import Any, Final

import pika
from pika import spec
from pika.adapters.select_connection import IOLoop
from pika.channel import Channel
from pika.exceptions import ChannelClosed

from outbox_connectors.definition import RabbitMQ
from outbox_connectors.errors import DefinitionError, Failed, Unreachable
from outbox_connectors.record import Row
from outbox_connectors.shared.text.formatting import OnProgress
from outbox_pipeline.destinations.protocol import UNROUTABLE, BrokenRows, Producer, UnconfirmedBatch
from outbox_pipeline.destinations.rabbitmq.client import CLIENT_ERRORS, ExchangeClient, failure, parameters
from outbox_pipeline.destinations.rabbitmq.message import AmqpMessage, rounds, row_message, why_unsendable
from outbox_pipeline.servers import time_limits

MAX_WINDOW: Final = 10_000
QUEUE_CHECK_SECONDS: Final = 1.0  # between two checks that the queues of `relay.queues` exist
CHECK_SECONDS: Final = 1.0  # between two checks for overdue confirms
# pika sends only when its event loop runs. A channel yields to the loop after this many messages, so that
# the broker works on them while the next ones are encoded.
WRITE_MESSAGES: Final = 50
_TOO_LARGE: Final = re.compile(r"message size \d+ is larger than (?:configured )?max size (\d+)")


@dataclass(slots=True)
class Confirms:
    """The outcome of publishing a group of messages.

    Unless `error` is set, every message id is in either `delivered` or `undeliverable`.
    """

    sent: set[str] = field(default_factory=set)  # written to the channel
    delivered: set[str] = field(default_factory=set)  # confirmed and not returned
    undeliverable: dict[str, str] = field(default_factory=dict)  # returned or too large, with the cause
    returned: set[str] = field(default_factory=set)  # because no queue takes them
    error: Unreachable | None = None  # the other messages may or may not be in a queue
    complete: Event = field(default_factory=Event)


class _ConfirmChannel:
    """A channel in confirm mode that publishes one batch at a time and is discarded after an error."""

    def __init__(self, broker: RabbitMQ, loop: IOLoop) -> None:
        self._broker, self._loop = broker, loop
        self._channel: Channel | None = None
        self._messages: Sequence[AmqpMessage] = ()
        self._confirms: Confirms | None = None
        self._unconfirmed: dict[int, str] = {}  # message ids by delivery tag, in ascending order
        self._tag = 0
        self._written = 0  # how many of `_messages` have been passed to pika
        self.failed = False
        self.progress_at = 0.0

    @property
    def busy(self) -> bool:
        return self._confirms is not None

    def open(self, connection: pika.SelectConnection) -> None:
        try:
            connection.channel(on_open_callback=self._on_open).add_on_close_callback(self._on_close)
        except CLIENT_ERRORS as error:
            self.fail(failure(error, self._broker))

    def publish(self, messages: Sequence[AmqpMessage], confirms: Confirms) -> None:
        self._messages, self._confirms, self.progress_at = messages, confirms, time.monotonic()
        self._written = 0
        if self._channel is not None:
            self._write(self._channel)

    def fail(self, error: Unreachable) -> None:
        self.failed = True
        self._complete(error)
        if self._channel is not None and self._channel.is_open:
            self._channel.close()

    def _on_open(self, channel: Channel) -> None:
        if self.failed:
            channel.close()
            return
        self._channel = channel
        channel.add_on_return_callback(self._on_return)
        channel.confirm_delivery(self._on_confirm, lambda _: self._write(channel))

    def _write(self, channel: Channel) -> None:
        exchange = self._broker.exchange
        some = self._messages[self._written : self._written + WRITE_MESSAGES]
        self._written += len(some)
        if self._written < len(self._messages):
            self._loop.call_later(0, partial(self._write, channel))
        try:
            for message in some:
                channel.basic_publish(exchange, message.routing_key, message.body, _properties(message), True)
                self._tag += 1
                self._unconfirmed[self._tag] = message.message_id
                if self._confirms is not None:
                    self._confirms.sent.add(message.message_id)
        except CLIENT_ERRORS as error:
            self.fail(failure(error, self._broker))

    def _on_return(
        self, _: Channel, method: spec.Basic.Return, sent: spec.BasicProperties, __: bytes
    ) -> None:
        if self._confirms is not None:
            self._confirms.returned.add(str(sent.message_id))
            self._confirms.undeliverable[str(sent.message_id)] = (
                f"{UNROUTABLE}: exchange {self._broker.exchange} has no queue "
                f"for routing key {method.routing_key!r}"
            )

    def _on_confirm(self, frame: Any) -> None:
        confirms, last = self._confirms, frame.method.delivery_tag
        if confirms is None:
            return
        tags = list(takewhile(last.__ge__, self._unconfirmed)) if frame.method.multiple else [last]
        ids = [self._unconfirmed.pop(tag) for tag in tags if tag in self._unconfirmed]
        if isinstance(frame.method, spec.Basic.Ack):
            confirms.delivered.update(one for one in ids if one not in confirms.undeliverable)
        else:
            remedy = "look for a bound queue that is full or unavailable"
            confirms.error = Unreachable(
                "rejects messages (nack)", where=str(self._broker), remedy=remedy, code="nack"
            )
        self.progress_at = time.monotonic()
        if not self._unconfirmed and self._written == len(self._messages):
            self._complete(confirms.error)

    def _on_close(self, _: Channel, reason: BaseException) -> None:
        error = failure(reason, self._broker)
        reply = reason.reply_text if isinstance(reason, ChannelClosed) else ""
        if self._confirms is not None and (found := _TOO_LARGE.search(reply)):
            limit = int(found[1])
            self._confirms.undeliverable |= {
                one.message_id: f"the body has {len(one.body):,} bytes, max_message_size is {limit:,}"
                for one in self._messages
                if len(one.body) > limit
            }
        self.fail(error)

    def _complete(self, error: Unreachable | None) -> None:
        confirms, self._confirms, self._messages = self._confirms, None, ()
        if confirms is not None:
            confirms.error = error
            confirms.complete.set()


def _properties(message: AmqpMessage) -> spec.BasicProperties:
    return spec.BasicProperties(
        content_type=message.content_type,
        headers=message.headers,
        delivery_mode=spec.PERSISTENT_DELIVERY_MODE,
        correlation_id=message.correlation_id,
        message_id=message.message_id,
        timestamp=message.timestamp,
        type=message.type,
    )


class ConfirmingConnection:
    """A RabbitMQ connection that publishes messages and waits for the broker to confirm them.

    Callers choose a channel by number. The connection and its channels are opened on demand and reopened
    after a failure.
    """

    def __init__(self, broker: RabbitMQ, name: str, on_progress: OnProgress) -> None:
        self._broker, self._name, self._on_progress = broker, name, on_progress
        self._connection: pika.SelectConnection | None = None
        self._channels: dict[int, _ConfirmChannel] = {}
        self._blocked = self._closing = False
        self._loop = IOLoop()
        self._loop.call_later(CHECK_SECONDS, self._fail_overdue)
        self._thread = Thread(target=self._loop.start, name="rabbitmq", daemon=True)
        self._thread.start()

    def publish(self, number: int, messages: Sequence[AmqpMessage]) -> Confirms:
        """Publish a non-empty batch on channel `number` and wait for the outcome of every message.

        This method is thread-safe and never retries. It keeps waiting while a broker alarm blocks the
        connection. Raises Failed if the event loop has stopped.
        """
        confirms = Confirms()
        self._loop.add_callback_threadsafe(partial(self._publish, number, messages, confirms))
        while not confirms.complete.wait(CHECK_SECONDS):
            if not self._thread.is_alive():
                raise Failed(
                    "the client has stopped", where=str(self._broker), remedy="start the relay again"
                )
        return confirms

    def close(self) -> None:
        """Close the connection, waiting only briefly if the broker is blocked or unresponsive."""
        self._loop.add_callback_threadsafe(self._close)
        self._thread.join()
        self._loop.close()

    def _close(self) -> None:
        self._closing = True
        self._loop.call_later(CHECK_SECONDS if self._connection else 0, self._loop.stop)
        if self._connection is not None and not self._connection.is_closing:
            self._connection.close()

    def _publish(self, number: int, messages: Sequence[AmqpMessage], confirms: Confirms) -> None:
        channel = self._channels.get(number)
        if channel is not None and channel.busy:
            channel.fail(
                Unreachable("unconfirmed messages are sent again", where=str(self._broker), code="resent")
            )
        if channel is not None and not channel.failed:
            channel.publish(messages, confirms)
            return
        channel = self._channels[number] = _ConfirmChannel(self._broker, self._loop)
        channel.publish(messages, confirms)
        if self._connection is None:
            self._connect()
        elif self._connection.is_open:
            channel.open(self._connection)

    def _connect(self) -> None:
        try:
            settings = parameters(self._broker, self._name)
        except DefinitionError as error:  # the files were readable at startup, so a rotation may be under way
            self._fail_all(Unreachable(error.problem, where=error.where, remedy=error.remedy, code="files"))
            return
        self._connection = pika.SelectConnection(
            settings, self._on_open, self._on_close, self._on_close, custom_ioloop=self._loop
        )
        self._connection.add_on_connection_blocked_callback(self._on_blocked)
        self._connection.add_on_connection_unblocked_callback(self._on_unblocked)

    def _on_open(self, connection: Any) -> None:
        for channel in self._channels.values():
            channel.open(connection)

    def _on_close(self, _: object, reason: BaseException) -> None:
        self._connection, self._blocked = None, False
        self._fail_all(failure(reason, self._broker))
        if self._closing:
            self._loop.stop()

    def _fail_all(self, error: Unreachable) -> None:
        while self._channels:
            self._channels.popitem()[1].fail(error)

    def _on_blocked(self, _: object, frame: Any) -> None:
        self._blocked = True
        self._on_progress(
            f"{self._broker}: blocks publishers: {frame.method.reason}; rows wait until the alarm clears"
        )

    def _on_unblocked(self, _: object, __: object) -> None:
        self._blocked = False
        self._on_progress(f"{self._broker}: the alarm has cleared")

    def _fail_overdue(self) -> None:
        now, limit = time.monotonic(), time_limits.RABBITMQ_CONFIRM
        for channel in self._channels.values():
            if self._blocked:
                channel.progress_at = now
            elif channel.busy and now - channel.progress_at > limit:
                problem, remedy = f"no confirm for {limit:g} s", "check that every bound queue has a leader"
                channel.fail(Unreachable(problem, where=str(self._broker), remedy=remedy, code="no_confirm"))
        self._loop.call_later(CHECK_SECONDS, self._fail_overdue)


class SharedExchange:
    """The RabbitMQ connection shared by a worker's stripes."""

    def __init__(self, broker: RabbitMQ, pipeline: str, on_progress: OnProgress) -> None:
        self.broker = broker
        self.connection = ConfirmingConnection(broker, f"outboxctl relay {pipeline}", on_progress)
        self._on_progress = on_progress
        self._problems: dict[int, tuple[type[Unreachable], str]] = {}
        self._lock = Lock()
        self._client, self._client_lock = ExchangeClient(broker), Lock()
        self._next_queue_check = 0.0

    def close(self) -> None:
        self.connection.close()
        with self._client_lock:
            self._client.close()

    def require_queues(self) -> None:
        """Raise Unreachable if a queue in `relay.queues` is missing. A success is cached for one second."""
        with self._client_lock:
            if time.monotonic() >= self._next_queue_check:
                self._client.require_queues()
                self._next_queue_check = time.monotonic() + QUEUE_CHECK_SECONDS

    def report_failure(self, stripe: int, error: Unreachable) -> None:
        """Record a stripe's error, and print it unless the same problem has already been reported.

        Two errors count as the same problem if they have the same class and code.
        """
        with self._lock:
            if (kind := (type(error), error.code)) not in self._problems.values():
                self._on_progress(f"{error}; the rows wait in the outbox")
            self._problems[stripe] = kind

    def report_success(self, stripe: int) -> None:
        with self._lock:
            if self._problems.pop(stripe, None) is not None and not self._problems:
                self._on_progress(f"{self.broker}: confirms messages again")

    def forget(self, stripe: int) -> None:
        with self._lock:
            self._problems.pop(stripe, None)


class ExchangeProducer(Producer):
    """Publishes the batches of one stripe on a dedicated RabbitMQ channel."""

    def __init__(self, exchange: SharedExchange, stripe: int, header_columns: Sequence[str]) -> None:
        super().__init__()
        self._header_columns = header_columns
        self._exchange, self._stripe = exchange, stripe
        self._sent: set[str] = set()  # unconfirmed ids that the broker may have received
        self._window = 1

    def close(self) -> None:
        super().close()
        self._exchange.forget(self._stripe)

    def send(self, rows: Sequence[Row], failures: int) -> Sequence[Row]:
        """Publish `rows` and wait until RabbitMQ has confirmed every row and routed it to a queue.

        Raises BrokenRows if some rows cannot be routed or sent. Raises UnconfirmedBatch if confirmations are
        missing.
        """
        if not rows:
            return ()
        try:
            self._exchange.require_queues()
        except Unreachable as error:
            raise self._unconfirmed(error) from error

        for waiting in rounds(rows):
            routing_key = self._exchange.broker.routing_key
            messages = [row_message(row, routing_key, self._header_columns) for row in waiting]
            _refuse(rows, {one.message_id: cause for one in messages if (cause := why_unsendable(one))})
            while messages:
                if self.closed.is_set():
                    return ()
                some, messages = messages[: self._window], messages[self._window :]
                confirms = self._exchange.connection.publish(self._stripe, some)
                self.sent_again += len(confirms.sent & self._sent)
                self._sent |= confirms.sent
                self._sent.difference_update(confirms.delivered, confirms.undeliverable)
                self.confirmed += confirms.delivered
                if confirms.error is not None:
                    self._window = 1
                elif len(some) == self._window:
                    self._window = min(MAX_WINDOW, self._window + max(1, self._window // 4))
                _refuse(rows, confirms.undeliverable, confirms.returned)
                if confirms.error is not None:
                    rejected = len(confirms.sent - confirms.delivered)
                    raise self._unconfirmed(confirms.error, len(self.confirmed), rejected)
        self._exchange.report_success(self._stripe)
        return ()

    def _unconfirmed(self, error: Unreachable, delivered: int = 0, rejected: int = 0) -> UnconfirmedBatch:
        if not self.closed.is_set():
            self._exchange.report_failure(self._stripe, error)
        return UnconfirmedBatch(error.problem, delivered=delivered, rejected=rejected)


def _refuse(rows: Sequence[Row], causes: Mapping[str, str], returned: Collection[str] = ()) -> None:
    if causes:
        raise BrokenRows([(row, causes[row.id]) for row in rows if row.id in causes], returned)
