"""Build RabbitMQ connection parameters, and convert connection failures to one-line errors."""

from __future__ import annotations

import os
import ssl
from typing import Final

import pika
from pika import exceptions, spec
from pika.adapters.utils.connection_workflow import AMQPConnectorException, AMQPConnectorStackTimeout
from pika.credentials import ExternalCredentials

from outbox_connectors.definition import RabbitMQ
from outbox_connectors.shared.clients import secret_reference
from outbox_pipeline.errors import AccessDenied, DefinitionError, LoginFailed, Unreachable
from outbox_pipeline.servers import time_limits

CLIENT_ERRORS: Final = (exceptions.AMQPError, AMQPConnectorException, OSError)


class ExchangeMissing(Unreachable):
    """The broker answers, but does not have the exchange."""


class QueueUnusable(Unreachable):
    """A queue of `relay.queues` does not exist, or the broker does not say whether it does."""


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
        remedy = "give a user and a password, or enable the plugin rabbitmq_auth_mechanism_ssl"
        return LoginFailed("does not support this authentication method", where=where, remedy=remedy)
    if isinstance(cause, exceptions.ConnectionClosedByBroker) and cause.reply_code == spec.ACCESS_REFUSED:
        remedy = "check the user in relay.url, and relay.password or the certificate"
        return LoginFailed("rejects the login", where=where, remedy=remedy)
    if isinstance(cause, exceptions.ConnectionClosedByBroker) and cause.reply_code == spec.NOT_ALLOWED:
        remedy = "check the virtual host in relay.url and the user's permissions on it"
        return AccessDenied(cause.reply_text, where=where, remedy=remedy)
    if isinstance(cause, ssl.SSLError) and not isinstance(cause, ssl.SSLEOFError):
        remedy = "check relay.ca_file, relay.cert_file, and the host and port in relay.url"
        return Unreachable(f"TLS failed: {cause}", where=where, remedy=remedy)
    remedy = "check relay.url and that the broker is running"
    return Unreachable(f"no connection: {_reason(cause)}", where=where, remedy=remedy)


def _closed_channel(cause: exceptions.ChannelClosedByBroker, broker: RabbitMQ) -> Unreachable:
    where = str(broker)
    if cause.reply_code == spec.NOT_FOUND:
        create = "run outboxctl apply" if broker.declare else "create it"
        remedy = f"stop any running relay, then {create} and bind the queues before you start a relay"
        return ExchangeMissing(f"exchange {broker.exchange} does not exist", where=where, remedy=remedy)
    if cause.reply_code == spec.ACCESS_REFUSED:
        remedy = (
            "grant the user write permission on the exchange (to declare it, apply also needs the configure "
            "permission)"
        )
        return AccessDenied(cause.reply_text, where=where, remedy=remedy)
    return Unreachable(f"closed the channel: {cause.reply_text}", where=where, remedy="look at its log")


def _root_cause(error: BaseException) -> BaseException:
    """Return the innermost exception, following all four ways in which pika nests exceptions."""
    wrapped = (*getattr(error, "exceptions", ()), getattr(error, "exception", None), *error.args)
    inner = next((one for one in (*wrapped, error.__cause__) if isinstance(one, BaseException)), None)
    return error if inner is None else _root_cause(inner)


def _reason(cause: BaseException) -> str:
    if isinstance(cause, TimeoutError | AMQPConnectorStackTimeout | exceptions.AMQPHeartbeatTimeout):
        return "it does not answer"
    if isinstance(cause, exceptions.ConnectionClosed):
        return cause.reply_text
    return (cause.strerror if isinstance(cause, OSError) else None) or "it was closed"
