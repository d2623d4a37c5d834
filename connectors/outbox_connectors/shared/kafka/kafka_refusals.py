"""Diagnose problems with a Kafka client's properties, connection or ACLs, as one-line errors."""

from __future__ import annotations

import re
import socket
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from outbox_connectors.errors import AccessDenied, LoginFailed, Unreachable, UsageError

if TYPE_CHECKING:
    from confluent_kafka import KafkaError
    from confluent_kafka.admin import BrokerMetadata

# A default for clients whose requests wait for 10 seconds. With librdkafka's 30 seconds, a request would time
# out before the client has reported which address drops its packets.
CONNECTION_TIME_LIMIT: Final = {"socket.connection.setup.timeout.ms": 8000}
_PROBE_SECONDS: Final = 3.0
_PROBED_BROKERS: Final = 3
_SILENCE: Final = (
    "check that the brokers are running, and check bootstrap.servers and security.protocol in {}. This "
    "client must be able to reach the addresses in the brokers' advertised.listeners"
)
# librdkafka starts an error with the connection's name: `host:port/bootstrap` for an address from the
# settings, and `host:port/ID` or `GroupCoordinator: host:port` for one from the cluster's metadata.
_CONNECTION: Final = re.compile(
    r"(?:\w+Coordinator(?:/\d+)?: )?(?:\w+://)?(?P<address>\S+:\d+)(?:/(?P<node>\w+))?: (?P<cause>.*)"
)


@dataclass(frozen=True, slots=True)
class Bootstrap:
    """A client's bootstrap.servers. Its text identifies the cluster in messages."""

    addresses: str

    def __str__(self) -> str:
        return f"Kafka at {self.addresses}" if self.addresses else "Kafka"

    def includes(self, address: str) -> bool:
        return address in re.split(r"[\s,/]", self.addresses)


def failed_connection(reasons: Sequence[KafkaError], servers: Bootstrap, *, setting: str) -> Unreachable:
    """Build an Unreachable or LoginFailed error from the errors that a client has reported, oldest first.

    `setting` is where the user configured the client's properties, and is used in the remedy.
    """
    where, silence = str(servers), _SILENCE.format(setting)
    if not reasons:
        return Unreachable("Kafka does not answer", where=where, remedy=silence, code="silence")

    reason = max(reversed(reasons), key=_relevance)
    code, cause = reason.name(), _without_counters(reason.str())
    if "AUTHENTICATION" in code:
        by_token = "token" in cause.lower()
        names = (
            "sasl.oauthbearer.* or oauth_cb"
            if by_token
            else "sasl.username, sasl.password and sasl.mechanism"
        )
        remedy = f"check {names} in {setting}"
        return LoginFailed(f"the login failed: {cause}", where=where, remedy=remedy, code="login")

    if "certificate verify failed" in cause:  # librdkafka does not say which of the checks failed
        return Unreachable(
            "TLS failed: the broker's certificate cannot be verified",
            where=where,
            remedy=f"check ssl.ca.location in {setting}, and make sure that no certificate has expired. The "
            "broker's certificate must cover both this host name and the broker's advertised host name",
            code="certificate",
        )

    if code != "_SSL" and (error := failed_advertised_address(reason.str(), servers)):
        return error

    if code == "_SSL" or "SSL" in cause:
        kind, remedy = "tls", f"check security.protocol and ssl.ca.location in {setting}"
    elif "TIMED_OUT" in code or cause.startswith("Failed to get metadata"):
        kind, remedy = "silence", silence
    else:
        kind, remedy = "bootstrap", f"check bootstrap.servers in {setting} and that the broker is running"

    address, _, rest = cause.partition("/bootstrap: ")
    if rest and address == servers.addresses:  # the address would be printed twice
        cause = rest
    return Unreachable(f"Kafka does not answer: {cause}", where=where, remedy=remedy, code=kind)


def failed_advertised_address(message: str, servers: Bootstrap) -> Unreachable | None:
    """Build an error if librdkafka's message is about a failure to connect to an advertised address.

    Returns None if the address is also a bootstrap address, or if the connection was working. When the whole
    cluster is down, librdkafka falls back to the bootstrap addresses and reports no others (KIP-899).
    """
    match = _CONNECTION.fullmatch(_without_counters(message))
    if match is None or match["node"] == "bootstrap" or "in state UP" in message:
        return None
    if servers.includes(match["address"]):
        return None
    return _unreachable_broker(match["address"], match["cause"], servers)


def check_advertised_addresses(brokers: Iterable[BrokerMetadata], servers: Bootstrap) -> None:
    """Raise Unreachable unless a broker accepts a connection at the address that it advertises.

    A request for metadata does not prove that, because it can be served through the bootstrap address.
    """
    failure = None
    for broker in islice(brokers, _PROBED_BROKERS):
        host = str(broker.host)
        address = f"[{host}]:{broker.port}" if ":" in host else f"{host}:{broker.port}"
        try:
            if not servers.includes(address):
                socket.create_connection((host, broker.port), _PROBE_SECONDS).close()
        except (OSError, UnicodeError) as error:
            failure = _unreachable_broker(address, getattr(error, "strerror", None) or str(error), servers)
        else:
            return

    if failure is not None:
        raise failure


def missing_acl(operation: str, resource: str, where: Bootstrap | str = "") -> AccessDenied:
    """Build the error for an operation that Kafka denies on a resource, such as READ on `topic orders`."""
    return AccessDenied(
        f"Kafka denies access to {resource}", where=str(where), remedy=f"grant this user {operation} on it"
    )


def _unreachable_broker(address: str, cause: str, servers: Bootstrap) -> Unreachable:
    # A broker that has just stopped looks the same, until the other brokers no longer list it.
    return Unreachable(
        f"Kafka does not answer at {address}, the address that a broker advertises: {cause}",
        where=str(servers),
        remedy="if that broker is down, start it. Otherwise set its advertised.listeners to an address that "
        "this client can reach, or connect to the port of a listener that has such an address",
        code="advertised_address",
    )


def _relevance(reason: KafkaError) -> tuple[bool, ...]:
    """Rank a client's error by how well it explains a failed request."""
    code, cause = reason.name(), _without_counters(reason.str())
    return (
        code == "_SSL" or "AUTHENTICATION" in code,
        _CONNECTION.fullmatch(cause) is not None,
        "ipv6#" not in cause,  # for a name such as localhost, the client tries IPv4 next
        code != "_ALL_BROKERS_DOWN",
    )


def _without_counters(message: str) -> str:
    """Return librdkafka's message on one line, without a leading `[...]: ` or a final `(after ...)`."""
    words = message.partition(" (after ")[0]
    head, separator, tail = words.partition("]: ")
    return " ".join((tail if separator and head.startswith("[") else words).split())


_PEM: Final = "set ssl.ca.location to a PEM file instead of using a Java trust store"
_LOGIN: Final = "use sasl.username and sasl.password instead"
# Names of the Java client and of kafka-python -> what to write for librdkafka.
OTHER_NAMES: Final[dict[str, str]] = {
    "sasl.jaas.config": _LOGIN,
    "sasl.client.callback.handler.class": "remove it: it applies only to the Java client",
    "sasl.login.callback.handler.class": "use sasl.oauthbearer.method and its related properties",
    "ssl.truststore.location": _PEM,
    "ssl.truststore.password": _PEM,
    "ssl.truststore.type": _PEM,
    "ssl.truststore.certificates": "use ssl.ca.pem instead",
    "ssl.keystore.type": "remove it: ssl.keystore.location is a PKCS#12 file",
    "ssl.keystore.key": "use ssl.key.pem instead",
    "ssl.keystore.certificate.chain": "use ssl.certificate.pem instead",
    "key.serializer": "remove it: it applies only to the Java client",
    "value.serializer": "remove it: it applies only to the Java client",
    "key.deserializer": "remove it: it applies only to the Java client",
    "value.deserializer": "remove it: it applies only to the Java client",
    "max.poll.records": "remove it: librdkafka has no such limit",
    "bootstrap_servers": "use bootstrap.servers",
    "security_protocol": "use security.protocol",
    "sasl_mechanism": "use sasl.mechanism",
    "sasl_plain_username": "use sasl.username",
    "sasl_plain_password": "use sasl.password",
    "ssl_cafile": "use ssl.ca.location",
    "ssl_certfile": "use ssl.certificate.location",
    "ssl_keyfile": "use ssl.key.location",
}
_WITH_PASSWORD: Final = ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512")


def find_problem(properties: Mapping[str, Any], assign: str = ": ") -> UsageError | None:
    """Return an error for the first invalid property of a Kafka client, or None. Performs no I/O.

    The error's `where` is the property's key. Its value is omitted because it may be a secret. `assign`
    separates a key from its value in the remedy.

    If security.protocol does not select SASL, librdkafka ignores all sasl.* properties and connects without
    logging in. If sasl.mechanism is missing, it uses GSSAPI, which its Python wheels do not support (see
    librdkafka's CONFIGURATION.md).
    """
    for key in properties:
        if key in OTHER_NAMES:
            return UsageError("is not a property of librdkafka", where=key, remedy=OTHER_NAMES[key])

    given = {key: str(value) for key, value in properties.items() if value not in (None, "")}
    sasl = [key for key in given if key.startswith("sasl.")]
    protocol = given.get("security.protocol", "").lower()
    mechanism = given.get("sasl.mechanism") or given.get("sasl.mechanisms", "")

    if sasl and "sasl" not in protocol:
        have = f"security.protocol={protocol}" if protocol else "no security.protocol"
        problem = f"has no effect with {have}: the client connects without logging in"
        return UsageError(problem, where=sasl[0], remedy=f"add security.protocol{assign}SASL_SSL")
    if "sasl.username" in given and not mechanism:
        problem = "is given without sasl.mechanism: the client would try GSSAPI, which ignores it"
        return UsageError(
            problem, where="sasl.username", remedy=f"add sasl.mechanism{assign}PLAIN, or SCRAM-SHA-512"
        )
    if mechanism.upper() in _WITH_PASSWORD:
        for key in ("sasl.username", "sasl.password"):
            if key not in given:
                chosen = next(name for name in sasl if name.startswith("sasl.mechanism"))
                return UsageError(f"needs {key}, which is missing", where=chosen, remedy=f"add {key}")
    return None
