"""Plan and declare the relay's exchange, and check that it accepts messages."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from typing import Any, Final

import pika
from pika import exceptions, spec
from pika.channel import Channel

from outbox_connectors.definition import RabbitMQ
from outbox_pipeline.errors import Unreachable
from outbox_pipeline.servers import time_limits
from outbox_pipeline.servers.plan import ObjectPlan, State, blocked
from outbox_pipeline.servers.rabbitmq.connecting import (
    CLIENT_ERRORS,
    ExchangeMissing,
    QueueUnusable,
    failure,
    parameters,
)

KIND: Final = "exchange"
_CLOSE_SECONDS: Final = 1.0


class ExchangeClient:
    """A client that inspects and declares the exchange, connecting on first use.

    Methods raise Unreachable on failure. The client drives pika's event loop directly, because pika's
    BlockingConnection is deprecated and its Connection does not support transactions.
    """

    def __init__(self, broker: RabbitMQ) -> None:
        self._broker = broker
        self._connection: pika.SelectConnection | None = None
        self._answer: Any = None

    def require(self) -> None:
        """Raise ExchangeMissing unless the exchange exists."""
        with self._channel() as channel:
            self._declare(channel, passive=True)

    def require_queues(self) -> None:
        """Raise QueueUnusable unless each queue of `relay.queues` exists. AMQP cannot read its bindings."""
        for name in self._broker.queues:
            with self._channel() as channel:
                try:
                    self._wait(partial(channel.queue_declare, name, passive=True))
                except exceptions.ChannelClosedByBroker as error:
                    gone = error.reply_code == spec.NOT_FOUND
                    raise QueueUnusable(
                        f"queue {name} does not exist" if gone else error.reply_text,
                        where=str(self._broker),
                        remedy="stop any running relay, then declare and bind the queue; or remove it from "
                        "relay.queues"
                        if gone
                        else "grant the user read permission on the queue",
                    ) from error

    def declare(self) -> None:
        """Declare the exchange as durable."""
        with self._channel() as channel:
            self._declare(channel)

    def difference(self) -> str:
        """Return the broker's error text if the existing exchange has the wrong type or is not durable.

        AMQP cannot report an exchange's settings. So this method declares the exchange again with the
        expected settings, and sees whether the broker objects. Returns "" if the settings match. Also returns
        "" if the user lacks the `configure` permission, without which nothing can be checked.
        """
        with self._channel() as channel:
            try:
                self._declare(channel)
            except exceptions.ChannelClosedByBroker as error:
                if "arg 'type'" in error.reply_text or "arg 'durable'" in error.reply_text:
                    return error.reply_text
        return ""

    def is_blocked(self) -> bool:
        """Return whether RabbitMQ is blocking publishers because of a memory or disk alarm.

        RabbitMQ checks alarms and permissions only when a client publishes. This method therefore publishes
        a test message in a transaction and then rolls back. No queue receives the message.

        Raises ExchangeMissing if the exchange does not exist, and AccessDenied if a permission is missing.
        """
        with self._channel() as channel:
            try:
                self._wait(channel.tx_select)
                channel.basic_publish(self._broker.exchange, "", b"")
                self._wait(channel.tx_rollback)
            except exceptions.ConnectionBlockedTimeout:
                return True
            except exceptions.ChannelClosedByBroker as error:
                # Topic permissions may allow the routing keys of events, but not this empty one.
                if error.reply_code != spec.ACCESS_REFUSED or "access to topic" not in error.reply_text:
                    raise
        return False

    def close(self) -> None:
        """Close the connection, if there is one."""
        if (connection := self._connection) is not None:
            with suppress(*CLIENT_ERRORS):
                if connection.is_open:
                    self._wait(lambda callback: connection.close(), _CLOSE_SECONDS)
            connection.ioloop.close()
            self._connection = None

    def _declare(self, channel: Channel, *, passive: bool = False) -> None:
        broker = self._broker
        self._wait(
            partial(channel.exchange_declare, broker.exchange, broker.exchange_type, passive, durable=True)
        )

    @contextmanager
    def _channel(self) -> Iterator[Channel]:
        """Open a new AMQP channel for the duration of a `with` block.

        Channels are not reused: RabbitMQ caches permissions per channel, so an old channel could miss a
        change of permissions.
        """
        try:
            channel = self._open_channel()
            channel.add_on_close_callback(self._on_answer)
            yield channel
            if channel.is_open:
                with suppress(exceptions.ChannelClosedByClient):
                    self._wait(lambda callback: channel.close())
        except CLIENT_ERRORS as error:
            if not isinstance(error, exceptions.ChannelClosed):
                self.close()
            raise failure(error, self._broker) from error

    def _open_channel(self) -> Channel:
        if self._connection is not None:
            with suppress(*CLIENT_ERRORS):  # no heartbeats are sent between calls, so it may have closed
                return self._new_channel(self._connection)
            self.close()
        settings = parameters(self._broker, "outboxctl")
        settings.blocked_connection_timeout = 0
        self._connection = pika.SelectConnection(settings, self._on_answer, self._on_answer, self._on_answer)
        self._wait(lambda callback: None)
        return self._new_channel(self._connection)

    def _new_channel(self, connection: pika.SelectConnection) -> Channel:
        channel: Channel = self._wait(lambda callback: connection.channel(on_open_callback=callback))
        return channel

    def _wait(self, request: Callable[..., object], seconds: float = time_limits.RABBITMQ_ANSWER) -> Any:
        """Send a request and run the event loop until the reply arrives, then return the reply.

        Raises an exception on time-out, or if the channel or connection closes first.
        """
        assert self._connection is not None
        loop = self._connection.ioloop
        self._answer = TimeoutError()
        request(callback=self._on_answer)
        timer = loop.call_later(seconds, loop.stop)
        loop.start()
        loop.remove_timeout(timer)
        if isinstance(self._answer, BaseException):
            raise self._answer
        return self._answer

    def _on_answer(self, *arguments: object) -> None:
        self._answer = arguments[-1]
        if self._connection is not None:
            self._connection.ioloop.stop()


def plan(broker: RabbitMQ) -> ObjectPlan:
    """Compare the exchange with the definition and return the plan for it.

    If the broker is unreachable, no error is raised. The plan says that the exchange could not be read.
    """
    name = broker.exchange
    try:
        with closing(ExchangeClient(broker)) as client:
            client.require()
            difference = client.difference() if broker.declare else ""
    except ExchangeMissing:
        if not broker.declare:
            return blocked(KIND, name, "does not exist", "create it, or set relay.declare: true")
        statement = f"declare a durable {broker.exchange_type} exchange"
        warning = f"bind queues to {name} before the relay starts: unroutable events become dead letters"
        return ObjectPlan(KIND, name, State.MISSING, statement=statement, warnings=(warning,))
    except Unreachable as error:
        why = f"could not be read: {error.where}: {error.problem}"
        return blocked(KIND, name, why, error.remedy, unseen=True)
    if difference:
        return blocked(
            KIND, name, difference, "correct relay.exchange_type, or choose another relay.exchange"
        )
    return ObjectPlan(KIND, name, State.PRESENT)


def declare(broker: RabbitMQ) -> None:
    """Create the exchange. Raises Unreachable."""
    with closing(ExchangeClient(broker)) as client:
        client.declare()


def require_writable(broker: RabbitMQ) -> None:
    """Raise Unreachable unless the configured RabbitMQ user may publish, and the named queues exist.

    RabbitMQ blocks publishers during a memory or disk alarm. Because an alarm is temporary, it does not
    make this check fail.
    """
    with closing(ExchangeClient(broker)) as client:
        client.is_blocked()
        client.require_queues()
