"""Read the names, ids and retention of Kafka's topics, and diagnose TLS, authentication and ACL failures."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import wait
from contextlib import suppress
from datetime import timedelta
from typing import Any, Final

from confluent_kafka import ConsumerGroupState, KafkaError, KafkaException, TopicCollection
from confluent_kafka.admin import AdminClient, ConfigResource, ConsumerGroupDescription, ResourceType

from outbox_connectors.errors import OutboxError
from outbox_connectors.shared.kafka.connection_watch import ConnectionWatch
from outbox_connectors.shared.kafka.group_descriptions import describing_groups
from outbox_connectors.shared.kafka.kafka_refusals import (
    CONNECTION_TIME_LIMIT,
    Bootstrap,
    check_advertised_addresses,
    failed_connection,
    missing_acl,
)
from outbox_connectors.shared.service import background_thread
from outbox_connectors.shared.text.quantities import some_of
from outbox_consumers.errors import Failed, MissingTopic, Unreachable
from outbox_consumers.kafka.kafka_settings import connection_settings
from outbox_consumers.positions.position import Partition

FIRST_SECONDS: Final = 1.5  # a short first time-out, so that TLS and login errors are reported early
_REJECTED: Final = (KafkaError._AUTHENTICATION, KafkaError._SSL)
_UNANSWERED: Final = (KafkaError._TIMED_OUT, KafkaError._TRANSPORT, KafkaError._DESTROY_BROKER)
_LOOK_SECONDS: Final = 0.05
_SETTING: Final = "kafka={...}"
RETENTION_SECONDS: Final = 10.0
_CENTURY_MS: Final = 100 * 365 * 86_400_000


class TopicListing:
    """Lists topics through a Kafka admin client that uses the consumer's credentials.

    There is no `close`: the admin client disconnects when it is garbage-collected.
    """

    def __init__(self, kafka: Mapping[str, Any], seconds: float) -> None:
        """Create the admin client with a request time-out of `seconds`.

        Raises Failed or LoginFailed if the client cannot be created.
        """
        self.where = Bootstrap(str(kafka.get("bootstrap.servers")))
        self.cluster_id = ""  # known after `read_names`
        self._seconds = seconds
        self.reasons: list[KafkaError] = []  # the errors of failed connections
        reporting = {"log_level": 0, "error_cb": self.reasons.append}
        self._settings = CONNECTION_TIME_LIMIT | connection_settings(kafka) | reporting
        self.admin = self._new_client()
        self._connection_watch = ConnectionWatch()

    def _new_client(self) -> AdminClient:
        try:
            return AdminClient(self._settings)
        except (KafkaException, ValueError, TypeError, SystemError) as error:
            raise refused_client(error, self.where) from None

    def wait_for_broker(self, stopping: Callable[[], bool], on_delay: Callable[[OutboxError], None]) -> None:
        """Wait until a broker responds. Calls `on_delay` as soon as a connection has failed.

        If both attempts of `_list_topics` fail, its error is raised. Raises Unreachable as
        soon as `stopping()` is true.
        """
        answer = background_thread.start(self._list_topics)
        told = False
        while not wait([answer], _LOOK_SECONDS).done:
            if stopping():
                raise Unreachable("stopped while waiting for a broker", where=str(self.where))
            self.admin.poll(0)
            if self.reasons and not told and not any(reason.code() in _REJECTED for reason in self.reasons):
                on_delay(failed_connection(self.reasons, self.where, setting=_SETTING))
                told = True
        answer.result()

    def read_names(self, wanted: Iterable[str]) -> set[str]:
        """Return the names of all topics that the consumer's Kafka user can see.

        Kafka leaves out topics that the user may not access, so they look as if they did not exist. Raises
        AccessDenied if a topic in `wanted` is hidden for that reason. Regular expressions in `wanted` are
        ignored. Raises Unreachable or LoginFailed if the connection fails.
        """
        known = self._list_topics()
        for name in wanted:
            if name and not name.startswith("^") and name not in known and self._is_forbidden(name):
                raise missing_acl("READ", f"topic {name}", self.where)
        return known

    def read_names_once(self) -> set[str]:
        """Return the names of the visible topics, without diagnosing an error. Any thread may call this."""
        return set(self.admin.list_topics(timeout=self._seconds).topics)

    def describe(self, names: Collection[str], seconds: float) -> dict[str, tuple[str, int]]:
        """Return the id and the number of partitions of each existing topic. Kafka errors propagate."""
        if not names:
            return {}

        self.admin.poll(0)  # or the client's errors would pile up
        self.reasons.clear()
        if self._connection_watch.is_stuck(self.admin):
            with suppress(OutboxError):  # creating a client fails while oauth_cb gives no token
                self.admin = self._new_client()

        answers = self.admin.describe_topics(TopicCollection([*names]), request_timeout=seconds)
        by_name = {}
        for name, answer in answers.items():
            try:
                by_name[name] = str(answer.result().topic_id), len(answer.result().partitions)
            except KafkaException as error:
                if error.args[0].code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
                    raise
        self._connection_watch.reset()
        return by_name

    def describe_group(self, group: str, seconds: float) -> ConsumerGroupDescription:
        """Return a group's state and members. Raises KafkaException on failure, or after `seconds`.

        This needs a separate client, which is closed after a time-out. Raises LoginFailed if that client gets
        no token.
        """
        with self._new_client() as admin, describing_groups(admin, [group]) as answers:
            if wait(answers.values(), seconds).done:
                description: ConsumerGroupDescription = answers[group].result()
                return description
            admin.poll(0)  # runs the error callback
        raise KafkaException(KafkaError(KafkaError._TIMED_OUT))

    def find_member_hosts(self, group: str, seconds: float) -> list[str]:
        """Return the host of each member of a group. Raises the errors of `describe_group`."""
        try:
            return [member.host.lstrip("/") for member in self.describe_group(group, seconds).members]
        except KafkaException as error:
            if error.args[0].code() != KafkaError.GROUP_ID_NOT_FOUND:
                raise
            return []

    def find_unowned(self, group: str, topics: Collection[str], seconds: float) -> list[tuple[str, int]]:
        """Return the partitions of `topics` that the group's last rebalance left unassigned.

        The result is empty during a rebalance. Raises the errors of `describe_group`.
        """
        answer = self.describe_group(group, seconds)
        if answer.state is not ConsumerGroupState.STABLE:
            return []

        unowned = set()
        for topic, (_, count) in self.describe(topics, seconds).items():
            unowned |= {(topic, number) for number in range(count)}
        for member in answer.members:
            unowned -= {(owned.topic, owned.partition) for owned in member.assignment.topic_partitions}
        return sorted(unowned)

    def require_dead_letter_topic(self, name: str) -> None:
        """Raise Failed if the dead letter topic does not exist.

        Without the topic, the first dead letter would block its partition. The check passes if Kafka denies
        access to the topic, because Kafka then does not reveal whether it exists. The missing ACL is logged
        later, when a dead letter is sent.
        """
        if name not in self._list_topics() and not self._is_forbidden(name):
            remedy = 'create it, or correct dead_letter="..."'
            raise MissingTopic(f"no such dead letter topic: {name}", where=str(self.where), remedy=remedy)

    def unreachable(self, reason: KafkaError) -> Unreachable:
        """Build the error for a failed request. If there was no response, include the connection errors."""
        self.admin.poll(0)  # runs the error callback
        causes = self.reasons if reason.code() in _UNANSWERED else []
        return failed_connection([*causes, reason], self.where, setting=_SETTING)

    def _list_topics(self) -> set[str]:
        """Fetch the names of all visible topics, and set `cluster_id`.

        Makes two attempts, the first with a short time-out. A TLS or authentication error is not retried.
        """
        for seconds in (FIRST_SECONDS, self._seconds):
            try:
                metadata = self.admin.list_topics(timeout=seconds)
                check_advertised_addresses(metadata.brokers.values(), self.where)
                self.cluster_id = metadata.cluster_id or ""
                return set(metadata.topics)
            except KafkaException as error:
                failure = error.args[0]

            self.admin.poll(0)  # runs the error callback
            for reason in self.reasons:
                if reason.code() in _REJECTED:
                    raise self.unreachable(reason)
        raise self.unreachable(failure)

    def _is_forbidden(self, name: str) -> bool:
        answer = self.admin.describe_topics(TopicCollection([name]), request_timeout=self._seconds)[name]
        error = answer.exception()
        return error is not None and error.args[0].code() == KafkaError.TOPIC_AUTHORIZATION_FAILED


def refused_client(error: Exception, where: Bootstrap) -> OutboxError:
    """Build the error for a Kafka client that could not be created."""
    while isinstance(error, SystemError) and isinstance(error.__cause__, Exception):
        error = error.__cause__  # a callback ran while the client was raising it
    reason = error.args[0] if isinstance(error, KafkaException) else None
    if reason is not None and reason.code() == KafkaError.SASL_AUTHENTICATION_FAILED:
        return failed_connection([reason], where, setting=_SETTING)
    cause = error if reason is None else reason.str()
    return Failed(f"Kafka's client rejects the configuration: {cause}", remedy=f"correct {_SETTING}")


def read_retentions(listing: TopicListing, names: Collection[str]) -> dict[str, timedelta | None]:
    """Return how long each topic may hold a record, or None if forever (retention.ms=-1 or compaction only).

    Raises Unreachable or AccessDenied if the topics' settings cannot be read.
    """
    return {name: _retention(config) for name, config in _read_configs(listing, names).items()}


def find_truncated(listing: TopicListing, held: Mapping[Partition, range]) -> list[str]:
    """Return the topics whose first records Kafka has deleted, given the offsets that it holds.

    A topic that is only compacted still has the last record of each key, and is not returned unless its
    settings cannot be read.
    """
    names = {topic for (topic, _), offsets in held.items() if offsets.start > 0}
    with suppress(OutboxError):
        configs = _read_configs(listing, names) if names else {}
        names = {name for name, config in configs.items() if "delete" in config["cleanup.policy"].value}
    return sorted(names)


def describe_truncated(topics: Sequence[str]) -> str:
    """Say what the result of `find_truncated` means for a read model."""
    return (
        f"Kafka no longer has the beginning of {some_of(topics)}, so a read model that is built from these "
        "records will lack rows. See docs/how-to/consume/read-model.md"
    )


def _read_configs(listing: TopicListing, names: Collection[str]) -> dict[str, Mapping[str, Any]]:
    asked = [ConfigResource(ResourceType.TOPIC, name) for name in names]
    by_topic = {}
    for resource, answer in listing.admin.describe_configs(asked, request_timeout=RETENTION_SECONDS).items():
        try:
            by_topic[resource.name] = answer.result()
        except KafkaException as error:
            if error.args[0].code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
                raise missing_acl("DESCRIBE_CONFIGS", f"topic {resource.name}", listing.where) from None
            raise listing.unreachable(error.args[0]) from None
    return by_topic


def _retention(config: Mapping[str, Any]) -> timedelta | None:
    # Kafka deletes a segment when its newest record has expired, which may be segment.ms after its oldest.
    retention = int(config["retention.ms"].value)
    kept = retention + int(config["segment.ms"].value)
    if retention < 0 or kept > _CENTURY_MS or "delete" not in config["cleanup.policy"].value:
        return None
    return timedelta(milliseconds=kept)
