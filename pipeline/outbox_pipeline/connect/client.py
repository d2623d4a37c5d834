"""A client for Kafka Connect's REST API: workers, plug-ins, connectors and their offsets.

Every call has a timeout. The client waits during rebalances (409), while workers start (503), and until every
worker knows about a new connector (404). Connector configuration values in errors and stack traces are masked
unless they are known to be harmless.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Self
from urllib.parse import quote

from outbox_connectors.connector import versions
from outbox_connectors.connector.harmless_values import shown_message
from outbox_connectors.connector.record_format import DEBEZIUM_POSTGRES
from outbox_connectors.connector.versions import Floor, Version
from outbox_connectors.definition import Connect
from outbox_connectors.definition_file import preserved_properties
from outbox_connectors.errors import AccessDenied, Failed, OutboxError, Unsupported
from outbox_connectors.shared.text.shell import outboxctl, sentence
from outbox_pipeline.connect import answers
from outbox_pipeline.connect.answers import ConnectorStatus, FieldError, SourceOffset, TaskStatus, explained
from outbox_pipeline.connect.transport import (
    HttpAnswer,
    NoSuchPath,
    NotKafkaConnect,
    NotOffered,
    RequestFailed,
    Transport,
)
from outbox_pipeline.servers import time_limits

__all__ = ["ConnectClient", "ConnectorStatus", "FieldError", "SourceOffset", "TaskStatus"]

OFFSET_NOT_OFFERED = "the stored offset cannot be read: that needs Kafka Connect 3.5 or later"
DELETED_BY_ANOTHER = "was deleted by another client after it had been registered"
OWNED_BY_ANOTHER = sentence(
    "if this cluster's connectors are managed by a Kubernetes operator or from a repository, add the output "
    "of {} there, then set connect.managed_by: operator",
    outboxctl("render"),
)
# This value passes Connect's validation, but creating a producer fails because it is below
# request.timeout.ms. The task then fails before it connects to the database (measured on Kafka 3.6.2).
_TASK_CANNOT_START = {"producer.override.delivery.timeout.ms": "1"}


class ConnectClient:
    """A REST client for one Kafka Connect cluster. Use it as a context manager or call `close`.

    The constructor contacts no server, but raises DefinitionError for an invalid URL or a missing TLS file.
    `timeout` limits a single read request, and `patience` limits the total time for retries, both in seconds.
    The methods handle only the statuses 2xx, 400 and 404. `Transport.send` handles all other statuses.
    """

    def __init__(
        self,
        connect: Connect,
        *,
        timeout: float = time_limits.CONNECT_ANSWER,
        patience: float = time_limits.CONNECT_REBALANCE,
        sleep: Callable[[float], None] = time.sleep,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._http = Transport(connect, timeout=timeout, patience=patience, sleep=sleep, clock=clock)
        self._preserve = {connect.connector: connect.preserve}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        self._http.close()

    @property
    def where(self) -> str:
        """The cluster's address without credentials, for use in error messages."""
        return self._http.where

    @property
    def url(self) -> str:
        """The cluster's URL without credentials."""
        return self._http.url

    # The worker

    def debezium_version(self) -> Version | None:
        """Return the newest version of Debezium's PostgreSQL connector on the worker, or None."""
        answer = self._http.send("GET", "/connector-plugins", params={"connectorsOnly": "false"})
        with self._reject_malformed("the list of plug-ins"):
            versions = [
                plugin.get("version") for plugin in answer.body if plugin["class"] == DEBEZIUM_POSTGRES
            ]
        texts = (str(version) for version in versions if version not in (None, ""))
        with self._reject_malformed("the version of Debezium"):
            return max((Version.parse(text) for text in texts), default=None)

    def connect_version(self) -> Version | None:
        """Return the worker's Kafka version, or None if the worker omits it or a proxy blocks the request."""
        version = self._describe_worker().get("version")
        return None if version is None else versions.kafka_version(str(version))

    def kafka_cluster_id(self) -> str | None:
        """Return the Kafka cluster id, or None if the worker omits it or a proxy blocks the request."""
        cluster_id = self._describe_worker().get("kafka_cluster_id")
        return cluster_id if isinstance(cluster_id, str) else None

    def _describe_worker(self) -> Mapping[str, object]:
        try:
            body = self._http.send("GET", "/").body
        except (AccessDenied, NotKafkaConnect):
            return {}
        return body if isinstance(body, dict) else {}

    def refuse_below(self, floor: Floor) -> None:
        """Raise Unsupported if the worker or its Debezium is older than `floor`."""
        if shortfall := floor.shortfall(self.debezium_version(), self.connect_version()):
            raise Unsupported(shortfall, where=self.where, remedy=floor.remedy)

    def is_older_than(self, version: Version) -> bool:
        """Return whether the worker's version of Kafka is known and older than `version`."""
        running = self.connect_version()
        return running is not None and running < version

    def names(self) -> tuple[str, ...]:
        answer = self._http.send("GET", "/connectors")
        with self._reject_malformed("the list of connectors"):
            return tuple(sorted(map(str, answer.body)))

    def statuses(self) -> tuple[ConnectorStatus, ...]:
        """Read the state of every connector, in alphabetical order."""
        body = self._http.send("GET", "/connectors", params={"expand": "status"}).body
        with self._reject_malformed("the list of connectors"):
            statuses = [answers.status(body[name]["status"]) for name in sorted(body)]
        return self._mask_traces(statuses)

    def stored_configs(self) -> dict[str, dict[str, str]]:
        """Return the stored configuration of every connector, by name.

        Unlike `stored_config`, this request is served from the worker's memory, so it works while Kafka is
        down.
        """
        body = self._http.send("GET", "/connectors", params={"expand": "info"}).body
        with self._reject_malformed("the list of connectors"):
            return {str(name): _texts(body[name]["info"]["config"]) for name in sorted(body)}

    # One connector

    def config(self, name: str) -> dict[str, str] | None:
        """Return a connector's configuration, or None if the connector does not exist.

        The result is adjusted for comparison with the pipeline's definition file. Properties listed under
        `connect.preserve` in that file get their value from the file, or are omitted if the file has no
        value. A property is not adjusted if Connect stores a different value than `connect.preserve` expects.
        """
        stored = self.stored_config(name)
        return (
            None if stored is None else preserved_properties.effective(stored, self._preserve.get(name, {}))
        )

    def to_store(self, name: str, rendered: Mapping[str, str]) -> dict[str, str]:
        """Convert `rendered`, a connector configuration, to the properties to send to Kafka Connect.

        When `outboxctl adopt` takes over an existing connector, some properties must keep their original
        form. The definition lists them under `connect.preserve`:

        - If the original was a reference such as `${env:DB_HOST}`, the reference replaces the value.
        - If the property was originally unset, it is removed.
        - If the original was a plain-text secret, the secret is copied from the registered connector.
          Raises Failed if that connector no longer has the secret.
        """
        preserve = self._preserve.get(name, {})
        return preserved_properties.to_store(
            rendered, preserve, (self.stored_config(name) if preserve else None) or {}
        )

    def used_topics(self, name: str) -> tuple[str, ...]:
        """List the topics that a connector has written to. The result is empty if topic tracking is off."""
        return self.tracked_topics(name) or ()

    def tracked_topics(self, name: str) -> tuple[str, ...] | None:
        """List the topics that a connector has written to, or None if the worker does not report them."""
        try:
            answer = self._http.send("GET", f"{_path(name)}/topics")
        except (NotOffered, AccessDenied):  # denied with topic.tracking.enable=false (KIP-558)
            return None
        entry = answer.body.get(name) if isinstance(answer.body, dict) else None
        topics = entry.get("topics") if isinstance(entry, dict) else None
        return tuple(sorted(map(str, topics))) if isinstance(topics, list) else None

    def stored_config(self, name: str) -> dict[str, str] | None:
        """Return a connector's configuration as Connect stores it, or None if there is no such connector.

        Config provider references (`${...}`) are not resolved.
        """
        answer = self._http.send("GET", f"{_path(name)}/config")
        if answer.status == 404:
            return None
        with self._reject_malformed(f"the configuration of {name}"):
            return _texts(answer.body)

    def create(self, name: str, config: Mapping[str, str], initial_state: str = "RUNNING") -> None:
        """Create a connector. Raises Failed if it already exists or if Connect refuses the configuration.

        `initial_state` is RUNNING or STOPPED. A connector that is created STOPPED reads nothing, even on an
        older worker that starts every new connector.
        """
        if initial_state == "RUNNING":
            self._post(name, config)
        elif self.is_older_than(versions.CREATES_STOPPED):
            self._require(versions.STOPS_CONNECTORS, "create a stopped connector", "create it running")
            self._post(name, {**config, **_TASK_CANNOT_START})
            self.stop(name)
            self.put_config(name, config)
        else:
            self._post(name, config, initial_state=initial_state)

    def _post(self, name: str, config: Mapping[str, str], **options: str) -> None:
        body = {"name": name, "config": dict(config), **options}
        self._raise_if_refused(
            name,
            self._http.send(
                "POST", "/connectors", body=body, config=config, timeout=time_limits.CONNECT_CHANGE
            ),
        )
        self._wait_until_visible(name)

    def put_config(self, name: str, config: Mapping[str, str]) -> None:
        """Create a connector or replace its whole configuration.

        The task restarts only if the configuration differs. A STOPPED connector remains STOPPED. Raises
        Failed if Connect refuses the configuration; the old one then remains in effect.
        """
        answer = self._http.send(
            "PUT",
            f"{_path(name)}/config",
            body=dict(config),
            config=config,
            timeout=time_limits.CONNECT_CHANGE,
        )
        self._raise_if_refused(name, answer)
        self._wait_until_visible(name)

    def validate(self, config: Mapping[str, str]) -> tuple[FieldError, ...]:
        """Ask Connect to validate a configuration, and return the errors.

        Connect logs in to the database during validation. A configuration that passes may still fail to run:
        Connect does not detect a missing slot, publication or table, missing privileges, or most mistakes in
        transformations (measured on Debezium 3.7.0.Final with Kafka Connect 4.3.1).
        """
        class_name = config.get("connector.class", "")
        if not class_name:
            return (FieldError("connector.class", "is missing"),)

        body = {"name": "validation", **config}
        path = f"/connector-plugins/{quote(class_name, safe='')}/config/validate"
        try:
            answer = self._http.send(
                "PUT", path, body=body, config=config, timeout=time_limits.CONNECT_CHANGE
            )
        except RequestFailed as error:
            if class_name not in error.answer.message:
                raise
            answer = error.answer
        if answer.status >= 400:
            return (FieldError("connector.class", explained(answer.message, config)),)

        with self._reject_malformed("the result of a validation"):
            field_errors = answers.field_errors(answer.body)
        return tuple(
            FieldError(
                answers.field_at_fault(invalid, config),
                shown_message(explained(invalid.message, config), config),
            )
            for invalid in field_errors
        )

    def status(self, name: str) -> ConnectorStatus | None:
        """Return the state of a connector and its tasks, or None if the connector does not exist.

        A connector that was just created has no status yet. In that case, waits for the status to appear,
        and returns UNASSIGNED without tasks if it does not.
        """
        for _ in self._http.pace_attempts(time_limits.CONNECT_VISIBLE):
            answer = self._http.send("GET", f"{_path(name)}/status")
            if answer.status != 404:
                with self._reject_malformed(f"the status of {name}"):
                    return self._mask_traces([answers.status(answer.body)])[0]
            if self.config(name) is None:
                return None
        return ConnectorStatus(name=name, state="UNASSIGNED", worker_id="", tasks=())

    def _mask_traces(self, statuses: Sequence[ConnectorStatus]) -> tuple[ConnectorStatus, ...]:
        """Mask configuration values in the stack traces. Fetches the configurations only after a failure."""
        configs = {}
        if any(status.failed for status in statuses):
            with suppress(OutboxError):  # the failure must be shown all the same
                configs = self.stored_configs()
        return tuple(answers.with_masked_traces(status, configs.get(status.name)) for status in statuses)

    def pause(self, name: str) -> None:
        """Pause a connector and wait until it is PAUSED. Its replication connection stays open."""
        self._send_to_existing(name, "PUT", "/pause")
        self._wait_until_state(name, lambda status: status.state == "PAUSED", "PAUSED")

    def resume(self, name: str) -> None:
        """Resume a paused or stopped connector and wait until Connect reports the new state.

        Does not wait for the connector's task to start.
        """
        self._send_to_existing(name, "PUT", "/resume")
        self._wait_until_state(name, lambda status: status.state not in ("PAUSED", "STOPPED"), "RUNNING")

    def stop(self, name: str) -> None:
        """Stop a connector and wait until it has no task. The slot becomes inactive and keeps WAL."""
        self._require(versions.STOPS_CONNECTORS, "stop a connector", "pause or delete it instead")
        self._send_to_existing(name, "PUT", "/stop")
        self._wait_until_state(name, lambda status: status.stopped, "STOPPED")

    def restart(self, name: str, only_failed: bool = False) -> None:
        """Restart the connector and its tasks, or only those that have FAILED.

        Does nothing to a STOPPED connector. Does not wait for the tasks.
        """
        params = {"includeTasks": "true", "onlyFailed": "true" if only_failed else "false"}
        self._send_to_existing(name, "POST", "/restart", params=params)

    def delete(self, name: str) -> None:
        """Delete a connector and wait until it is deleted. Its slot, topics and offsets remain."""
        self._send_to_existing(name, "DELETE", "")
        # Connect deletes the configuration first; the status may still be UNASSIGNED for a moment.
        self._wait_until(
            lambda: self.status(name) is None, f"connector {name} was deleted but is still visible"
        )

    def absent(self, name: str) -> Failed:
        """Return a "no such connector" error that lists the existing connectors. Sends one request."""
        existing = ", ".join(self.names()) or "none"
        return Failed(
            f"there is no connector {name}", where=self.where, remedy=f"existing connectors: {existing}"
        )

    # Offsets

    def offsets(self, name: str) -> SourceOffset | None:
        """Read the stored offset; None if none is stored or the connector does not exist.

        Raises NotOffered if the worker is older than Kafka 3.5, which added the endpoint (KIP-875).
        """
        config = self.config(name)
        if config is None:
            return None
        try:
            answer = self._http.send("GET", f"{_path(name)}/offsets")
        except NoSuchPath as error:  # the same address has just answered with the configuration
            raise NotOffered(OFFSET_NOT_OFFERED, where=self.where) from error
        if answer.status >= 400:
            return None
        with self._reject_malformed(f"the offsets of {name}"):
            return answers.source_offset(answer.body, versions.topic_prefix(config))

    def set_offset(self, name: str, lsn: int) -> None:
        """Store `lsn` as the position from which a STOPPED connector resumes.

        Raises Failed unless the connector is STOPPED.

        The new offset has only the fields lsn, lsn_proc and lsn_commit, which are all that Debezium needs
        (measured on 3.7.0.Final). The timestamp field `ts_usec` is left out, because Debezium cannot parse it
        when it is written as JSON.
        """
        prefix = versions.topic_prefix(self.config(name) or {})
        offset = {"lsn": lsn, "lsn_proc": lsn, "lsn_commit": lsn}
        self._change_offsets(
            name, "PATCH", {"offsets": [{"partition": {"server": prefix}, "offset": offset}]}
        )

    def reset_offsets(self, name: str) -> None:
        """Delete the stored offset of a connector. Raises Failed unless it is STOPPED."""
        self._change_offsets(name, "DELETE", None)

    @contextmanager
    def _reject_malformed(self, what: str) -> Iterator[None]:
        """Raise NotKafkaConnect if the block fails to parse a response. `what` is the expected content."""
        try:
            yield
        except (LookupError, TypeError, AttributeError, ValueError, OverflowError, RecursionError) as error:
            raise NotKafkaConnect(
                f"returned {what} in an unexpected format",
                where=self.where,
                remedy="check the address, and any proxy in front of the worker",
            ) from error

    # Waiting

    def _require(self, version: Version, action: str, instead: str) -> None:
        if self.is_older_than(version):
            problem = f"cannot {action}: that needs Kafka Connect {version.release} or later"
            raise Unsupported(problem, where=self.where, remedy=instead)

    def _change_offsets(self, name: str, method: str, body: object) -> None:
        """Send a request that changes offsets, retrying while the stopped connector's last task shuts down.

        Raises Failed after CONNECT_VISIBLE seconds, or at once if the connector is not stopped. Raises
        Unsupported if the worker is too old.
        """
        instead = "to start without an offset, delete the connector and register it under a new name"
        self._require(versions.CHANGES_OFFSETS, "change an offset", instead)
        for _ in self._http.pace_attempts(time_limits.CONNECT_VISIBLE):
            answer = self._send_to_existing(name, method, "/offsets", body=body, accept=(400,))
            if answer.status < 400:
                return
            # Connect reports STOPPED before the last task has ended.
            status = self.status(name)
            if status is None or not status.stopped:
                break
        raise Failed(answer.message, where=self.where)

    def _send_to_existing(
        self,
        name: str,
        method: str,
        suffix: str,
        *,
        body: object = None,
        params: Mapping[str, str] | None = None,
        accept: tuple[int, ...] = (),
    ) -> HttpAnswer:
        """Send a request for an existing connector and return the response.

        Retries after a 404, because some workers may not know about a new connector yet. Raises Failed for an
        error status that is not in `accept`.
        """
        for _ in self._http.pace_attempts(time_limits.CONNECT_VISIBLE):
            answer = self._http.send(
                method, _path(name) + suffix, body=body, params=params, timeout=time_limits.CONNECT_CHANGE
            )
            if answer.status < 400 or answer.status in accept:
                return answer
            if answer.status != 404:
                raise Failed(answer.message, where=self.where)
            if self.config(name) is None:
                break
        raise self.absent(name)

    def _raise_if_refused(self, name: str, answer: HttpAnswer) -> None:
        if answer.status >= 400:
            problem = f"connector {name} was rejected: {_error_text(answer)}"
            raise Failed(problem, where=self.where, remedy="nothing was changed")

    def _wait_until_state(self, name: str, reached: Callable[[ConnectorStatus], bool], state: str) -> None:
        def there() -> bool:
            status = self.status(name)
            return status is not None and reached(status)

        self._wait_until(
            there, f"connector {name} should be {state} but is not", time_limits.CONNECT_REBALANCE
        )

    def _wait_until_visible(self, name: str) -> None:
        problem = f"connector {name} {DELETED_BY_ANOTHER}, or is still not visible"
        self._wait_until(lambda: self.config(name) is not None, problem, remedy=str(OWNED_BY_ANOTHER))

    def _wait_until(
        self,
        reached: Callable[[], bool],
        problem: str,
        seconds: float = time_limits.CONNECT_VISIBLE,
        *,
        remedy: str = "",
    ) -> None:
        if not any(reached() for _ in self._http.pace_attempts(seconds, longest_pause=1.0)):
            raise Failed(f"{problem} after {seconds:.0f} s", where=self.where, remedy=remedy)


def _path(name: str) -> str:
    return f"/connectors/{quote(name, safe='')}"


def _error_text(answer: HttpAnswer) -> str:
    lines = answer.lines
    first = next((i + 1 for i, line in enumerate(lines) if line.endswith("error(s):")), 0)
    return "; ".join(line for line in lines[first:] if not line.startswith("You can also find"))


def _texts(config: Mapping[object, object]) -> dict[str, str]:
    return {str(key): "" if value is None else str(value) for key, value in config.items()}
