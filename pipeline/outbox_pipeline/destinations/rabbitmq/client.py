"""Connect to RabbitMQ, and manage and monitor the relay's exchange."""

from __future__ import annotations

import json
import os
import ssl
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from typing import Any, Final, NamedTuple
from urllib.parse import quote

import pika
from pika import exceptions, spec
from pika.adapters.utils.connection_workflow import AMQPConnectorException, AMQPConnectorStackTimeout
from pika.channel import Channel
from pika.credentials import ExternalCredentials

from outbox_connectors.definition import RabbitMQ
from outbox_connectors.errors import AccessDenied, DefinitionError, LoginFailed, Unreachable
from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_connectors.shared import secret_reference
from outbox_connectors.shared.service.metrics import readings_by
from outbox_connectors.shared.text.formatting import count
from outbox_connectors.shared.text.shell import command, outboxctl
from outbox_pipeline.connect.transport import TimedSession, read_limited_content
from outbox_pipeline.destinations.protocol import DestinationSample, Part
from outbox_pipeline.servers import time_limits
from outbox_pipeline.servers.plan import APPLY, ObjectPlan, Removal, State, StillUsed, blocked, removal_of

CLIENT_ERRORS: Final = (exceptions.AMQPError, AMQPConnectorException, OSError)


class ExchangeMissing(Unreachable):
    """The broker is reachable, but the exchange does not exist."""


class QueueUnusable(Unreachable):
    """A queue in `relay.queues` does not exist, or the broker denies access to it."""


def parameters(broker: RabbitMQ, name: str) -> pika.ConnectionParameters:
    """Build pika's connection parameters, loading the password and certificates.

    `name` is the connection name that the broker displays. TLS always verifies the broker's certificate and
    host name. Raises DefinitionError if the password or a certificate cannot be loaded.
    """
    password = secret_reference.resolve(broker.password, os.environ).value
    return pika.ConnectionParameters(
        broker.host,
        broker.port,
        broker.virtual_host,
        pika.PlainCredentials(broker.user, password) if broker.user else ExternalCredentials(),
        ssl_options=pika.SSLOptions(_tls_context(broker), broker.host) if broker.tls else None,
        heartbeat=time_limits.RABBITMQ_HEARTBEAT,
        stack_timeout=time_limits.RABBITMQ_CONNECT,
        client_properties={"connection_name": name},
    )


def _tls_context(broker: RabbitMQ) -> ssl.SSLContext:
    try:
        context = ssl.create_default_context(cafile=broker.ca_file or None)
        if broker.cert_file:  # without a password OpenSSL would ask for one on the terminal
            context.load_cert_chain(broker.cert_file, broker.key_file or None, password="")
    except (OSError, ValueError) as error:
        raise DefinitionError(
            f"a certificate or key cannot be loaded: {error}",
            remedy="check that relay.ca_file, cert_file and key_file are unencrypted PEM files",
        ) from None
    return context


def failure(error: BaseException, broker: RabbitMQ) -> Unreachable:
    """Convert a connection or channel failure to an Unreachable error with a suggested remedy."""
    cause, where = _root_cause(error), str(broker)
    if isinstance(cause, exceptions.ChannelClosedByBroker):
        return _closed_channel(cause, broker)
    if isinstance(cause, exceptions.AuthenticationError):
        remedy = "specify a user and password, or enable the plugin rabbitmq_auth_mechanism_ssl"
        return LoginFailed("does not support this authentication method", where=where, remedy=remedy)
    if isinstance(cause, exceptions.ConnectionClosedByBroker) and cause.reply_code == spec.ACCESS_REFUSED:
        remedy = "check the user in relay.url, and relay.password or the certificate"
        return LoginFailed("rejects the login", where=where, remedy=remedy)
    if isinstance(cause, exceptions.ConnectionClosedByBroker) and cause.reply_code == spec.NOT_ALLOWED:
        remedy = "check the virtual host in relay.url and the user's permissions on it"
        return AccessDenied(cause.reply_text, where=where, remedy=remedy)
    if isinstance(cause, ssl.SSLError) and not isinstance(cause, ssl.SSLEOFError):
        remedy = "check relay.ca_file, relay.cert_file, and the host and port in relay.url"
        return Unreachable(f"TLS failed: {cause}", where=where, remedy=remedy, code="tls")
    remedy = "check relay.url and that the broker is running"
    return Unreachable(f"no connection: {_reason(cause)}", where=where, remedy=remedy)


def _closed_channel(cause: exceptions.ChannelClosedByBroker, broker: RabbitMQ) -> Unreachable:
    where = str(broker)
    if cause.reply_code == spec.NOT_FOUND:
        create = f"run {outboxctl('apply')}" if broker.declare else "create it"
        remedy = f"stop any running relay, then {create} and bind the queues before you start a relay"
        return ExchangeMissing(f"exchange {broker.exchange} does not exist", where=where, remedy=remedy)
    if cause.reply_code == spec.ACCESS_REFUSED:
        remedy = (
            "grant the user write permission on the exchange (to declare it, apply also needs the configure "
            "permission)"
        )
        return AccessDenied(cause.reply_text, where=where, remedy=remedy)
    return Unreachable(
        f"closed the channel: {cause.reply_text}", where=where, remedy="see RabbitMQ's log", code="channel"
    )


def _root_cause(error: BaseException) -> BaseException:
    wrapped = (*getattr(error, "exceptions", ()), getattr(error, "exception", None), *error.args)
    inner = next((one for one in (*wrapped, error.__cause__) if isinstance(one, BaseException)), None)
    return error if inner is None else _root_cause(inner)


def _reason(cause: BaseException) -> str:
    if isinstance(cause, TimeoutError | AMQPConnectorStackTimeout | exceptions.AMQPHeartbeatTimeout):
        return "it does not answer"
    if isinstance(cause, exceptions.ConnectionClosed):
        return cause.reply_text
    return (cause.strerror if isinstance(cause, OSError) else None) or "it was closed"


KIND: Final = "exchange"
_CLOSE_SECONDS: Final = 1.0
_DECLARE: Final = NextStep(
    "first stop any running relay; bind the queues before you start it again", (APPLY,)
)
_ALARM: Final = Finding(
    "a memory or disk alarm of RabbitMQ blocks all publishers",
    NextStep(
        "free up memory or disk space; the relay resumes once the alarm clears",
        (command("rabbitmq-diagnostics alarms"),),
    ),
    code="rabbitmq_blocked",
    severity=Severity.WARNING,
)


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
        with self._use_channel() as channel:
            self._declare(channel, passive=True)

    def require_queues(self) -> None:
        """Raise QueueUnusable if a queue in `relay.queues` is missing. AMQP cannot check queue bindings."""
        for name in self._broker.queues:
            with self._use_channel() as channel:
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
        with self._use_channel() as channel:
            self._declare(channel)

    def delete(self) -> None:
        """Delete the exchange. Raises StillUsed if anything is bound to it."""
        with self._use_channel() as channel:
            try:
                self._wait(partial(channel.exchange_delete, self._broker.exchange, if_unused=True))
            except exceptions.ChannelClosedByBroker as error:
                if error.reply_code == spec.PRECONDITION_FAILED:
                    raise StillUsed("a queue or another exchange is bound to it") from error
                raise

    def probe_difference(self) -> str | None:
        """Return the broker's error message if the existing exchange has different settings than expected.

        AMQP cannot report an exchange's settings, so this method redeclares the exchange with the expected
        settings and checks for an error. Returns "" if the settings match, and None if they cannot be
        checked. The check needs the `configure` permission.
        """
        with self._use_channel() as channel:
            try:
                self._declare(channel)
            except exceptions.ChannelClosedByBroker as error:
                return error.reply_text if error.reply_code == spec.PRECONDITION_FAILED else None
        return ""

    def probe_blocked(self) -> bool:
        """Return whether RabbitMQ is blocking publishers because of a memory or disk alarm.

        RabbitMQ checks alarms and permissions only when a client publishes. This method therefore publishes
        a test message in a transaction and then rolls back. No queue receives the message.

        Raises ExchangeMissing if the exchange does not exist, and AccessDenied if a permission is missing.
        """
        with self._use_channel() as channel:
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
        if (connection := self._connection) is not None:
            with suppress(*CLIENT_ERRORS):
                if connection.is_open:
                    self._wait(lambda callback: connection.close(), _CLOSE_SECONDS)
            connection.ioloop.close()
            self._connection = None

    def _declare(self, channel: Channel, *, passive: bool = False) -> None:
        broker = self._broker
        self._wait(partial(channel.exchange_declare, broker.exchange, "topic", passive, durable=True))

    @contextmanager
    def _use_channel(self) -> Iterator[Channel]:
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
                return self._request_channel(self._connection)
            self.close()
        settings = parameters(self._broker, "outboxctl")
        settings.blocked_connection_timeout = 0
        self._connection = pika.SelectConnection(settings, self._on_answer, self._on_answer, self._on_answer)
        self._wait(lambda callback: None)
        return self._request_channel(self._connection)

    def _request_channel(self, connection: pika.SelectConnection) -> Channel:
        channel: Channel = self._wait(lambda callback: connection.channel(on_open_callback=callback))
        return channel

    def _wait(self, request: Callable[..., object], seconds: float = time_limits.RABBITMQ_ANSWER) -> Any:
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
        difference = _probe_difference(broker)
    except ExchangeMissing:
        if not broker.declare:
            return blocked(KIND, name, "does not exist", "create it, or set relay.declare: true")
        statement = "declare a durable topic exchange"
        warning = f"bind queues to {name} before the relay starts: unroutable events become dead letters"
        return ObjectPlan(KIND, name, State.MISSING, statement=statement, warnings=(warning,))
    except Unreachable as error:
        why = f"could not be read: {error.where}: {error.problem}"
        return blocked(KIND, name, why, error.remedy, unreachable=True)
    if difference and ("arg 'type'" in difference or "arg 'durable'" in difference):
        remedy = "set relay.declare: false to use it as it is, or choose another relay.exchange"
        return blocked(KIND, name, difference, remedy)
    return ObjectPlan(KIND, name, State.PRESENT)


def _probe_difference(broker: RabbitMQ) -> str | None:
    with closing(ExchangeClient(broker)) as client:
        client.require()
        return client.probe_difference() if broker.declare else ""


def call(broker: RabbitMQ, action: Callable[[ExchangeClient], None]) -> None:
    """Call a method of `ExchangeClient` on a new connection, and close the connection afterwards."""
    with closing(ExchangeClient(broker)) as client:
        action(client)


def plan_removal(broker: RabbitMQ) -> Removal:
    """Plan to delete the exchange if `apply` is configured to declare it and its settings match.

    RabbitMQ does not record who declared an exchange. An exchange with different settings is kept, because it
    may be in use even without bindings, for example through an alternate exchange. Raises Unreachable if the
    broker is unavailable.
    """
    try:
        difference = _probe_difference(broker)
    except ExchangeMissing:
        return removal_of(KIND, broker.exchange, exists=False)

    if difference is None:
        return removal_of(KIND, broker.exchange, True, "this user lacks the configure permission on it")
    as_declared = broker.declare and not difference
    return removal_of(KIND, broker.exchange, True, "" if as_declared else "apply did not create it")


def require_writable(broker: RabbitMQ) -> None:
    """Check that the RabbitMQ user may publish and that the configured queues exist, or raise Unreachable.

    RabbitMQ blocks publishers during a memory or disk alarm. Because an alarm is temporary, it does not
    make this check fail.
    """
    with closing(ExchangeClient(broker)) as client:
        client.probe_blocked()
        client.require_queues()


class BoundQueue(NamedTuple):
    """A queue that is bound to the exchange.

    The counts lag by a few seconds, and are None until RabbitMQ first reports them.
    """

    name: str
    messages: int | None  # ready or unacknowledged
    consumers: int | None


class RabbitMQSource:
    """Samples the exchange over AMQP, and its queues through the management API if that is configured."""

    def __init__(self, broker: RabbitMQ) -> None:
        self._broker = broker
        self._exchange = ExchangeClient(broker)
        self._management = TimedSession()

    def look(self) -> DestinationSample:
        broker = self._broker
        try:
            state = "blocked" if self._exchange.probe_blocked() else "writable"
            self._exchange.require_queues()
        except (ExchangeMissing, QueueUnusable, AccessDenied) as error:
            step = (
                _DECLARE if isinstance(error, ExchangeMissing) and broker.declare else NextStep(error.remedy)
            )
            fault = Finding(
                f"{error.where}: {error.problem}", step, code="exchange_unwritable", severity=Severity.WARNING
            )
            return sample_of(broker.exchange, "unwritable", [fault])
        faults = [_ALARM] if state == "blocked" else []
        if not broker.management_url:
            note = "the queues in relay.queues exist; to check that they are bound, set relay.management_url"
            return sample_of(broker.exchange, state, faults, note=note if broker.queues else "")
        try:
            queues = self._read_queues()
            return sample_of(broker.exchange, state, [*faults, *_unbound(broker, queues)], queues)
        except Unreachable as error:
            problem = str(error)
        except OSError as error:  # includes every error of requests
            problem = f"does not answer ({type(error).__name__})"
        except (ValueError, TypeError, KeyError, RecursionError):
            problem = "does not appear to be RabbitMQ's management API"
        note = f"queues are not shown: relay.management_url {problem}"
        return sample_of(broker.exchange, state, faults, note=note)

    def close(self) -> None:
        self._exchange.close()
        self._management.close()

    def _read_queues(self) -> tuple[BoundQueue, ...]:
        host = quote(self._broker.virtual_host, safe="")
        bindings = self._get(f"exchanges/{host}/{self._broker.exchange}/bindings/source")
        bound = {one["destination"] for one in bindings if one["destination_type"] == "queue"}
        return tuple(
            BoundQueue(str(one["name"]), _count(one.get("messages")), _count(one.get("consumers")))
            for one in self._get(f"queues/{host}?columns=name,messages,consumers&sort=name")
            if one["name"] in bound
        )

    def _get(self, path: str) -> Any:
        broker = self._broker
        password = secret_reference.resolve(broker.password, os.environ).value
        response = self._management.get(
            f"{broker.management_url}/api/{path}",
            auth=(_as_utf8(broker.user), _as_utf8(password)),
            verify=broker.ca_file or True,
            cert=(broker.cert_file, broker.key_file) if broker.key_file else broker.cert_file or None,
            timeout=time_limits.RABBITMQ_MANAGEMENT,
            stream=True,
        )
        content = read_limited_content(response)
        if response.status_code != 200:
            remedy = "check the URL, and that the RabbitMQ user has the management tag"
            raise Unreachable(f"answers with HTTP {response.status_code}", remedy=remedy)
        return json.loads(content or b"")


def _as_utf8(text: str) -> str:
    """Re-encode a credential so that `requests`, which encodes it as Latin-1, sends UTF-8 bytes."""
    return text.encode().decode("latin-1")


def _count(value: object) -> int | None:
    return value if isinstance(value, int) and 0 <= value < 2**63 else None


def _unbound(broker: RabbitMQ, queues: Sequence[BoundQueue]) -> Iterator[Finding]:
    """Report a queue in `relay.queues` that is not bound. Publishing can succeed through other queues."""
    if unbound := sorted(set(broker.queues) - {one.name for one in queues}):
        yield Finding(
            f"queue {unbound[0]} is not bound to exchange {broker.exchange}: it is not receiving new events",
            NextStep("bind the queue, or remove it from relay.queues"),
            code="events_unroutable",
            severity=Severity.CRITICAL,
            evidence={"unbound": unbound},
        )


def sample_of(
    exchange: str,
    state: str,
    faults: Sequence[Finding],
    queues: Sequence[BoundQueue] | None = None,
    note: str = "",
) -> DestinationSample:
    """Build a DestinationSample. `queues` is None if the management API was not queried. Pure."""
    parts = [Part(KIND, exchange, state, "" if queues is None else f"{count(len(queues), 'queue')} bound")]
    for queue in sorted(queues or (), key=lambda one: -(one.messages or 0)):
        consumers = "" if queue.consumers is None else count(queue.consumers, "consumer")
        depth = "not counted yet" if queue.messages is None else count(queue.messages, "message")
        parts.append(Part("queue", queue.name, consumers, depth))
    readings = (
        *readings_by("outbox_queue_messages", "queue", {one.name: one.messages for one in queues or ()}),
        *readings_by("outbox_queue_consumers", "queue", {one.name: one.consumers for one in queues or ()}),
    )
    document = {
        "exchange": exchange,
        "writable": state != "unwritable",
        "blocked": state == "blocked",
        "unroutable": None,  # the watch reads it in PostgreSQL
        "queues": None if queues is None else [one._asdict() for one in queues],
    }
    notes = (note,) if note else ()
    return DestinationSample(tuple(parts), tuple(faults), notes, readings, document)
