"""Check that writing a logical message to the WAL will not block the Debezium connector.

The pipeline writes logical messages to advance an idle slot, to test delivery, and to hand over
from one publisher to another. The connector forwards these messages to a Kafka topic. If the topic
does not exist, the connector waits for it indefinitely. The connector then delivers no more
events, although its state is still RUNNING.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping

from outbox_connectors.connector import ownership
from outbox_connectors.definition import Definition
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.errors import OutboxError, Refused
from outbox_pipeline.servers import time_limits, topics


class MessageCheck:
    """Checks whether a logical message can be written to the WAL without blocking the connector.

    For example, a logical message blocks the connector if its Kafka topic does not exist. The check
    reads the connector's configuration from Kafka Connect and looks up the topic in Kafka. If a server
    does not respond, the check uses that server's previous answer. Not thread-safe.
    """

    def __init__(
        self,
        definition: Definition,
        client: ConnectClient | None = None,
        *,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._definition, self._clock = definition, clock
        self._owns_client = client is None
        self._client = client or ConnectClient(
            definition.connect,
            timeout=time_limits.MESSAGE_CHECK_ANSWER,
            patience=time_limits.MESSAGE_CHECK_REBALANCE,
        )
        self._seen = False
        self._live: Mapping[str, str] | None = None
        self._topic_exists: bool | None = None
        self._topic_seen_at = float("-inf")
        self._unseen = ""

    def close(self) -> None:
        """Close the Connect client, unless it was passed to the constructor."""
        if self._owns_client:
            self._client.close()

    def why_not(self, prefix: str, *, only_ours: bool = False) -> str:
        """Return why a logical message with this prefix must not be written now, or "" if it may be.

        Pass `only_ours=True` to allow the message only if `outboxctl apply` created the connector.
        """
        self._look()
        if not self._seen:
            name = self._definition.connect.connector
            return f"cannot determine which messages connector {name} captures: {self._unseen}"
        foreign = ownership.why_foreign(self._definition, self._live) if only_ours and self._live else ""
        return foreign or ownership.why_no_message(self._definition, self._live, prefix, self._topic_exists)

    def harmless(self, prefix: str) -> bool:
        """Return True if logical messages with this prefix cannot affect the connector.

        They cannot affect it if the connector is configured to ignore the prefix, or if there is no
        connector.

        This method does not contact Kafka Connect. It uses the configuration that `why_not` or
        `why_foreign` last fetched, and returns False if no fetch has succeeded yet.
        """
        return self._seen and (self._live is None or not ownership.captures(self._live, prefix))

    def why_foreign(self) -> str:
        """Return a message if the connector may not have been created by `outboxctl apply`.

        The message either gives the evidence or says that Kafka Connect could not be queried. Returns an
        empty string if `outboxctl apply` created the connector, or if the connector does not exist.
        """
        self._look()
        if not self._seen:
            name = self._definition.connect.connector
            return f"it is not known whether outboxctl apply created connector {name}: {self._unseen}"
        return "" if self._live is None else ownership.why_foreign(self._definition, self._live)

    def _look(self) -> None:
        try:
            self._live = self._client.config(self._definition.connect.connector)
            self._seen = True
        except OutboxError as error:
            self._unseen = str(error)
        if self._topic_exists and self._clock() - self._topic_seen_at < time_limits.TOPIC_KNOWN:
            return
        name = self._definition.message_topic
        try:
            found = topics.inspect(
                self._definition.kafka, [name], timeout_seconds=time_limits.MESSAGE_CHECK_ANSWER
            )
        except OutboxError:
            return
        self._topic_exists, self._topic_seen_at = found[name] is not None, self._clock()


def why_not(
    definition: Definition, prefix: str, *, client: ConnectClient | None = None, only_ours: bool = False
) -> str:
    """Return why a logical message with this prefix must not be written now, or "" if it may be.

    A message could block the connector, for example if the topic for such messages is missing. Pass
    `only_ours=True` to allow the message only if `outboxctl apply` created the connector.
    """
    check = MessageCheck(definition, client)
    try:
        return check.why_not(prefix, only_ours=only_ours)
    finally:
        check.close()


def why_harmful(definition: Definition, prefix: str) -> str:
    """Explain how a logical message with this prefix could stop the connector, or return "" if it is safe.

    A message is always safe if there is no connector or if the connector is known to ignore the prefix.
    """
    check = MessageCheck(definition)
    try:
        reason = check.why_not(prefix)
        return reason if reason and not check.harmless(prefix) else ""
    finally:
        check.close()


def refuse(definition: Definition, prefix: str, what: str) -> None:
    """Raise Refused if writing a logical message with this prefix could stop the connector.

    `what` is used in the error text. It names the operation that needs the logical message, for
    example "the cutover".
    """
    if reason := why_harmful(definition, prefix):
        raise Refused(
            f"{what} needs a logical message, but it is not safe to write one: {reason}",
            where=f"pipeline {definition.pipeline}",
            remedy="see outboxctl plan: a logical message could block a connector that differs from the "
            "definition",
        )
