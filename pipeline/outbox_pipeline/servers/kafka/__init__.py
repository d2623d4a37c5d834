"""Create and share Kafka clients, wait for their results, and convert their failures to one-line errors.

librdkafka retries a failed connection forever and reports the cause only through a callback. This module
collects the reported errors and uses the latest relevant one in the error message.

Each client costs three threads and 400 kB.
"""

from __future__ import annotations

import importlib
import logging
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent import futures
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, Generic, TypeVar
from weakref import WeakValueDictionary

from confluent_kafka import Consumer, KafkaError, KafkaException
from confluent_kafka.admin import AdminClient, ClusterMetadata

from outbox_connectors.definition import Kafka
from outbox_connectors.errors import DefinitionError, Unreachable
from outbox_connectors.shared.kafka.kafka_refusals import (
    CONNECTION_TIME_LIMIT,
    Bootstrap,
    check_advertised_addresses,
    failed_connection,
    missing_acl,
)
from outbox_pipeline.servers import time_limits
from outbox_pipeline.servers.answers import note_answer

Result = TypeVar("Result")

# Raised by confluent-kafka when a client is created with a property that it or librdkafka refuses, or
# when oauth_cb gives no token. If a callback runs at that point, the error is wrapped in SystemError (2.16).
REFUSED_SETTINGS: Final = (KafkaException, ValueError, TypeError, SystemError)

log = logging.getLogger(__name__)
log.addHandler(logging.NullHandler())

# Defaults for every read-only client. Client telemetry (KIP-714) was measured at 430 kB for a consumer and
# 145 kB for an admin client.
_QUIET: Final = {"log_level": 2, "enable.metrics.push": False}

# Defaults of an admin client, overridden by the definition. A broker that has just started, or was cut off
# from its controller, briefly reports no controller. A client that connects at that time asks again only at
# its next metadata refresh, by default five minutes later (librdkafka 2.16, Kafka 4.3).
DEFAULT_SETTINGS: Final = {**_QUIET, **CONNECTION_TIME_LIMIT, "topic.metadata.refresh.interval.ms": 1000}

# For `open_groupless_consumer`: read the committed records of a partition, and report its end.
TO_THE_END: Final[Mapping[str, Any]] = {
    "enable.partition.eof": True,
    "isolation.level": "read_committed",
    "auto.offset.reset": "earliest",
    "fetch.wait.max.ms": 10,
}

# Only a changed configuration fixes these errors, so waiting for the time-out is pointless.
PERMANENT_ERRORS = frozenset({KafkaError._AUTHENTICATION, KafkaError._SSL, KafkaError._RESOLVE})
_LOGIN_ATTEMPTS: Final = 3  # a consumer reports its errors only between two requests
# Without a definition file, `kafka.client` is empty if no address was given and none was found.
UNKNOWN_ADDRESS = "Kafka's address is not known"
GIVE_ADDRESS = "set OUTBOX_KAFKA_BOOTSTRAP to the brokers' address"
UNREACHABLE_ERRORS = frozenset(
    {
        KafkaError._ALL_BROKERS_DOWN,
        KafkaError._TIMED_OUT,
        KafkaError._TRANSPORT,
        KafkaError._DESTROY_BROKER,  # the client has given up a broker and returned to the bootstrap address
        KafkaError._RESOLVE,
        KafkaError._AUTHENTICATION,
        KafkaError._SSL,
        KafkaError.REQUEST_TIMED_OUT,
        KafkaError.COORDINATOR_NOT_AVAILABLE,
        KafkaError.BROKER_NOT_AVAILABLE,
        KafkaError.SASL_AUTHENTICATION_FAILED,
        KafkaError.UNSUPPORTED_SASL_MECHANISM,
    }
)
AUTHORIZATION_ERRORS = frozenset(
    {
        KafkaError.TOPIC_AUTHORIZATION_FAILED,
        KafkaError.CLUSTER_AUTHORIZATION_FAILED,
        KafkaError.GROUP_AUTHORIZATION_FAILED,
    }
)
Shared = TypeVar("Shared")


@dataclass(slots=True)
class Administrator:
    """A Kafka AdminClient and the connection errors that it has reported. Create one per operation."""

    servers: Bootstrap
    client: AdminClient
    clock: Callable[[], float]
    reasons: list[KafkaError] = field(default_factory=list)
    has_answered: bool = False

    def forget_reasons(self) -> None:
        """Discard the recorded connection errors, unless this client has never received a response.

        A new client's errors are kept because a rejected OIDC secret is reported only every ten seconds.
        """
        if self.has_answered:
            self.client.poll(0)  # runs the error callback
            self.reasons.clear()

    def read_metadata(self, timeout_seconds: float) -> ClusterMetadata:
        """Return the cluster's id, its brokers, and the topics that this user may see.

        Raises Unreachable if no broker is available within `timeout_seconds`. A wrong password, a TLS error
        or an unknown host raises it sooner. A broker must be reachable at its advertised address.

        Use this instead of AdminClient.describe_cluster, which aborts the process if the response lists no
        broker (an assertion in rd_kafka_admin_response_parse, librdkafka 2.16). A single broker responds that
        way while it is fenced, for example after it was frozen.
        """
        for share in (0.1, 0.2, 0.7):  # the client reports its errors only between two requests
            retry_at = time.monotonic() + share * timeout_seconds
            with suppress(KafkaException):
                metadata = self.client.list_topics(timeout=share * timeout_seconds)
                if metadata.brokers:
                    check_advertised_addresses(metadata.brokers.values(), self.servers)
                    note_answer()
                    self.has_answered = True
                    return metadata

            self.client.poll(0)  # runs the error callback
            if any(reason.code() in PERMANENT_ERRORS for reason in self.reasons):
                break
            time.sleep(max(0.0, retry_at - time.monotonic()))
        raise unreachable(self.servers, self.reasons)

    def wait(
        self,
        future: Future[Result],
        timeout_seconds: float,
        operation: str = "DESCRIBE",
        resource: str = "the cluster",
    ) -> Result:
        """Wait up to `timeout_seconds` for an admin request and return its result.

        Fails immediately on a wrong password, a TLS error or an unknown host. Raises Unreachable if the
        broker does not answer, and LoginFailed or AccessDenied if it rejects the client. Any other
        KafkaException propagates to the caller.
        """
        deadline = self.clock() + timeout_seconds
        while not future.done():
            futures.wait([future], timeout=0.05)  # unlike poll(0.05), it returns as soon as it is done
            self.client.poll(0)  # runs the error callback
            is_late = self.clock() > deadline and not future.done()
            if is_late or any(reason.code() in PERMANENT_ERRORS for reason in self.reasons):
                raise unreachable(self.servers, self.reasons)

        error = future.exception()
        if not isinstance(error, KafkaException):
            note_answer()
            self.has_answered = True
            return future.result()

        code = error.args[0].code()
        if code in UNREACHABLE_ERRORS:
            raise unreachable(self.servers, self.reasons) from error

        self.has_answered = True
        if code in AUTHORIZATION_ERRORS:
            raise missing_acl(operation, resource, self.servers) from error
        # Raise a copy. The future's own exception would form a reference cycle with its traceback, which
        # keeps this client, its threads and its connections alive until the next garbage collection.
        raise KafkaException(*error.args)


def unreachable(servers: Bootstrap, reasons: list[KafkaError]) -> Unreachable:
    """Build an Unreachable error from the most informative connection error that librdkafka reported."""
    return failed_connection(reasons, servers, setting="kafka.client")


def refused_settings(error: Exception) -> DefinitionError | Unreachable:
    """Convert an exception raised while creating a Kafka client into an error for the user.

    Returns Unreachable if SASL authentication failed. Any other exception becomes a DefinitionError that
    points to the `kafka.client` settings.
    """
    while isinstance(error, SystemError) and isinstance(error.__cause__, Exception):
        error = error.__cause__
    if isinstance(error, KafkaException) and error.args[0].code() == KafkaError.SASL_AUTHENTICATION_FAILED:
        return unreachable(Bootstrap(""), [error.args[0]])  # oauth_cb gave no token
    cause = error.args[0].str() if isinstance(error, KafkaException) else str(error)
    remedy = "correct the setting in kafka.client, or in the file given by $OUTBOX_KAFKA_CONFIG"
    return DefinitionError(f"librdkafka rejects kafka.client: {cause}", remedy=remedy)


def new_client(kind: Callable[[dict[str, Any]], Result], settings: Mapping[str, Any]) -> Result:
    """Create a Producer or a Consumer.

    Raises DefinitionError if the settings are invalid, and LoginFailed if oauth_cb returns no token.
    """
    try:
        return kind(dict(settings))
    except REFUSED_SETTINGS as error:
        raise refused_settings(error) from error


def open_groupless_consumer(
    kafka: Kafka, group: str, settings: Mapping[str, Any], reasons: list[KafkaError] | None = None
) -> Consumer:
    """Create a consumer that never joins `group`, commits nothing and creates no topic.

    `settings` override kafka.client. Connection errors are appended to `reasons`. Raises the same exceptions
    as `new_client`.
    """
    options = {
        **_QUIET,
        **client_settings(kafka),
        "group.id": group,
        "allow.auto.create.topics": False,
        "enable.auto.commit": False,
        "enable.auto.offset.store": False,
        "fetch.queue.backoff.ms": 10,
        **settings,
    }
    if reasons is not None:
        options["error_cb"] = reasons.append
    return new_client(partial(Consumer, logger=log), options)


def place(kafka: Kafka) -> Bootstrap:
    """Return the cluster's description for use in error messages."""
    return Bootstrap(kafka.client.get("bootstrap.servers", ""))


def client_settings(kafka: Kafka) -> dict[str, Any]:
    """Return the `kafka.client` settings in the form that confluent-kafka expects.

    confluent-kafka's `oauth_cb` setting is a function that fetches an OAuth token. A YAML file cannot hold a
    function, so the definition names a module instead. That module is imported, and its function `oauth_cb`
    is used. The function name is fixed so that a definition cannot call arbitrary functions. Raises
    DefinitionError if the import fails, and Unreachable if there is no address.
    """
    if not kafka.client:
        raise Unreachable(UNKNOWN_ADDRESS, remedy=GIVE_ADDRESS)
    settings: dict[str, Any] = dict(kafka.client)
    if "oauth_cb" in settings:
        settings["oauth_cb"] = _import_token_function(settings["oauth_cb"])
    return settings


def _import_token_function(module: str) -> object:
    where = "kafka.client oauth_cb"
    remedy = "specify a top-level module on PYTHONPATH that defines the function oauth_cb"
    if not module.isidentifier():
        raise DefinitionError("is not the name of a module", where=where, remedy=remedy)
    try:
        return importlib.import_module(module).oauth_cb
    except Exception as error:  # the module is the user's code
        cause = " ".join(f"{type(error).__name__}: {error}".split())
        raise DefinitionError(cause, where=where, remedy=remedy) from error


def await_login(consumer: Consumer, reasons: list[KafkaError], servers: Bootstrap) -> None:
    """Raise Unreachable early if the brokers reject a new consumer's login or TLS connection.

    Without this check, the consumer's first request would fail only after a long time-out. Call this function
    before assigning partitions, because it polls the consumer and discards any records.
    """
    for _ in range(_LOGIN_ATTEMPTS):
        try:
            consumer.list_topics(timeout=time_limits.KAFKA_LOGIN / _LOGIN_ATTEMPTS)
        except KafkaException as error:
            consumer.poll(0)  # runs the error callback
            if any(reason.code() in (KafkaError._AUTHENTICATION, KafkaError._SSL) for reason in reasons):
                raise unreachable(servers, reasons) from error
        else:
            return


def list_readable_topics(
    consumer: Consumer, expected: Iterable[str], servers: Bootstrap, timeout_seconds: float
) -> dict[str, list[int]]:
    """List the topics that this Kafka user can see, each with its partition numbers.

    Kafka silently omits topics that the user may not access, so a caller could wrongly conclude that events
    are missing. This function therefore raises AccessDenied if a topic in `expected` is inaccessible. It
    raises Unreachable if no advertised address can be reached, and KafkaException if a request fails.
    """
    cluster = consumer.list_topics(timeout=timeout_seconds)
    check_advertised_addresses(cluster.brokers.values(), servers)

    listed = cluster.topics
    for name in sorted(set(expected) - set(listed)):
        if is_forbidden(consumer, name, timeout_seconds):
            raise missing_acl("READ", f"topic {name}", servers)
    return {name: sorted(topic.partitions) for name, topic in listed.items()}


def is_forbidden(consumer: Consumer, topic: str, timeout_seconds: float) -> bool:
    """Return whether Kafka denies this user all access to the topic.

    The topic does not have to exist. Raises KafkaException if the request fails.
    """
    error = consumer.list_topics(topic, timeout=timeout_seconds).topics[topic].error
    return error is not None and error.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED


def open_administrator(kafka: Kafka, *, clock: Callable[[], float] = time.monotonic) -> Administrator:
    """Create an admin client, which connects on first use.

    Raises DefinitionError if librdkafka rejects a property.
    """
    reasons: list[KafkaError] = []
    options = {**DEFAULT_SETTINGS, **client_settings(kafka), "error_cb": reasons.append}
    return Administrator(place(kafka), new_client(partial(AdminClient, logger=log), options), clock, reasons)


class PerCluster(Generic[Shared]):
    """A cache that holds one shared object per distinct kafka.client configuration.

    Credentials are part of the cache key. An object is evicted once nothing else references it.
    """

    def __init__(self, create: Callable[[], Shared]) -> None:
        self._create, self._lock = create, threading.Lock()
        self._objects: WeakValueDictionary[frozenset[tuple[str, str]], Shared] = WeakValueDictionary()

    def of(self, kafka: Kafka) -> Shared:
        """Return the object shared by all callers with these client settings, creating it if needed."""
        with self._lock:
            return self._objects.setdefault(frozenset(kafka.client.items()), self._create())


class ClientPool(Generic[Shared]):
    """A pool that lends each client to one thread at a time. It grows on demand and never blocks."""

    def __init__(self) -> None:
        self._idle: list[Shared] = []

    @contextmanager
    def borrow(self, create: Callable[[], Shared]) -> Iterator[Shared]:
        """Lend an idle client, or a new one from `create`, for the duration of a `with` block.

        If the block raises, the client is discarded so that its pending errors do not reach the next user.
        """
        idle = self._idle  # after a `clear`, the client goes back to this old list and is dropped with it
        try:
            client = idle.pop()
        except IndexError:
            client = create()
        yield client
        idle.append(client)

    def clear(self) -> None:
        """Drop the idle clients now. Borrowed clients are dropped when they are returned."""
        self._idle = []
