"""Register a connector: read and validate its configuration, show the differences, and watch it start.

The relay, replay, recover and switch commands write to Kafka themselves, in the format that the definition
specifies. If the connector used a different format, the same event could appear with two keys, in two
partitions and in two formats.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, Final

from outbox_connectors import checks
from outbox_connectors.checks import CapturedTable
from outbox_connectors.connector import strimzi
from outbox_connectors.connector.config_view import ADVISED_HEARTBEAT, View, passes_filters
from outbox_connectors.connector.profile import render_for_oldest
from outbox_connectors.connector.record_format import DEBEZIUM_POSTGRES
from outbox_connectors.connector.versions import Version
from outbox_connectors.connector.wire_form import deviations
from outbox_connectors.definition import Definition
from outbox_connectors.errors import Failed, Refused, UsageError
from outbox_connectors.findings import Finding, Severity
from outbox_connectors.shared.service import backoff
from outbox_connectors.shared.text import masking
from outbox_connectors.shared.text.escaping import json_text
from outbox_connectors.shared.text.masking import HIDDEN
from outbox_pipeline.connect.client import ConnectClient, ConnectorStatus, FieldError
from outbox_pipeline.servers.postgres.row_format import ONLY_THE_CONNECTOR

POLL_SECONDS = 0.5
RESTART_SECONDS = 5.0  # time allowed for a restart to appear in Connect's status
_MAX_FILE_CHARACTERS = 1_000_000


@dataclass(frozen=True, slots=True)
class Difference:
    """A property that differs between two configurations. A value of None means that it is not set."""

    field: str
    have: str | None
    want: str | None


def differences(have: Mapping[str, str], want: Mapping[str, str]) -> tuple[Difference, ...]:
    """Return the properties that differ between two configurations, in alphabetical order.

    Ignores `name`, which Connect adds to a stored configuration. If a secret differs, both values are masked
    as `***`.
    """
    fields = sorted({*have, *want} - {"name"})
    return tuple(
        Difference(field, _shown(field, have.get(field)), _shown(field, want.get(field)))
        for field in fields
        if have.get(field) != want.get(field)
    )


def literal_secrets(config: Mapping[str, str]) -> tuple[str, ...]:
    """Return the names of the properties that hold a plain-text secret.

    Any client of Connect's REST API can read these values.
    """
    return tuple(field for field, value in sorted(config.items()) if masking.is_literal_secret(field, value))


def fingerprint(config: Mapping[str, str]) -> str:
    """Return what names a configuration in `register --replaces`. No literal secret goes into it."""
    masked = {key: masking.shown(key, value) for key, value in config.items() if key != "name"}
    return hashlib.sha256(json.dumps(masked, sort_keys=True).encode()).hexdigest()[:8]


def _shown(field: str, value: str | None) -> str | None:
    return None if value is None else masking.shown(field, value)


def read_file(path: Path, name: str | None) -> tuple[str, dict[str, str]]:
    """Read a connector configuration file and return (connector name, properties).

    The file can contain `{"name": ..., "config": {...}}`, the properties alone, or a KafkaConnector resource.
    All values are converted to strings, as in Connect. Raises UsageError if the file is invalid.
    """
    document = _document(path, name)
    nested = document.get("config")
    config = nested if isinstance(nested, dict) else document
    given = name or document.get("name")
    if not isinstance(given, str) or not given:
        key = "metadata.name" if is_resource(path) else 'a top-level key "name"'
        raise UsageError("the connector has no name", where=str(path), remedy=f"add {key} to the file")
    texts = {str(key): _text(path, str(key), value) for key, value in config.items() if key != "name"}
    if not texts.get("connector.class"):
        raise UsageError("connector.class is missing", where=str(path))
    return given, texts


def is_resource(path: Path) -> bool:
    """Return whether the file extension indicates a Kubernetes resource (YAML) rather than Connect JSON."""
    return path.suffix.lower() in (".yaml", ".yml")


def _document(path: Path, name: str | None) -> dict[str, Any]:
    try:
        with path.open(encoding="utf-8") as file:
            text = file.read(_MAX_FILE_CHARACTERS + 1)
        if len(text) > _MAX_FILE_CHARACTERS:
            raise UsageError("is too large for the configuration of a connector", where=str(path))
        document = strimzi.read_connector(text, str(path), name) if is_resource(path) else json.loads(text)
    except OSError as error:
        raise UsageError(f"cannot be read: {error.strerror}", where=str(path)) from error
    except UnicodeDecodeError as error:
        raise UsageError("is not UTF-8 text", where=str(path)) from error
    except json.JSONDecodeError as error:
        raise UsageError(f"is not JSON: {error.msg}", where=f"{path}:{error.lineno}") from error
    except (ValueError, RecursionError) as error:
        raise UsageError("is nested too deeply, or has a number that is too long", where=str(path)) from error
    if not isinstance(document, dict):
        raise UsageError("is not a JSON object", where=str(path))
    return document


def _text(path: Path, key: str, value: object) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, str | int | float):
        return str(value)
    raise UsageError(f"{key} is neither text, number nor boolean", where=str(path))


@dataclass(frozen=True, slots=True)
class Registration:
    """A plan for creating or updating a connector, with the results of validating its configuration.

    If `errors` is not empty, the configuration is invalid and cannot be applied.
    """

    name: str
    exists: bool
    changes: tuple[Difference, ...]
    errors: tuple[FieldError, ...]
    literal_secrets: tuple[str, ...]
    findings: tuple[Finding, ...]  # from our own checks: mistakes that Connect's validation does not find

    @property
    def action(self) -> str:
        """The required action: `create`, `update`, or `none` if the configuration is unchanged."""
        if not self.exists:
            return "create"
        return "update" if self.changes else "none"


def require_debezium(client: ConnectClient) -> Version:
    """Return the version of Debezium's PostgreSQL connector on the worker. Raises Failed if there is none."""
    version = client.debezium_version()
    if version is None:
        raise Failed(
            "Debezium's PostgreSQL connector is not installed",
            where=client.where,
            remedy="put it in a separate folder under the worker's plugin.path and restart the worker",
        )
    return version


def prepare(
    client: ConnectClient,
    name: str,
    config: Mapping[str, str],
    *,
    postgres_major: int | None = None,
    table: CapturedTable | None = None,
) -> Registration:
    """Validate a configuration through Connect and compare it with the registered one. Changes nothing.

    Raises Failed if the configuration needs Debezium's PostgreSQL connector and that plug-in is not
    installed.
    """
    findings: Sequence[Finding] = ()
    if config.get("connector.class") == DEBEZIUM_POSTGRES:
        debezium = require_debezium(client)
        findings = checks.check(config, debezium=debezium, postgres_major=postgres_major, table=table)
    have = client.stored_config(name)
    return Registration(
        name=name,
        exists=have is not None,
        changes=differences(have or {}, config),
        errors=_without_secrets(client.validate({**config, "name": name}), config),
        literal_secrets=literal_secrets(config),
        findings=tuple(findings),
    )


def unregistered(name: str, config: Mapping[str, str]) -> Registration:
    """Check a connector configuration without contacting Kafka Connect or PostgreSQL."""
    ours = config.get("connector.class") == DEBEZIUM_POSTGRES
    findings = tuple(checks.check(config)) if ours else ()
    return Registration(name, False, differences({}, config), (), literal_secrets(config), findings)


def _without_secrets(errors: Sequence[FieldError], config: Mapping[str, str]) -> tuple[FieldError, ...]:
    """Mask literal secrets that a plug-in repeats in its error message."""
    secrets = [config[field] for field in literal_secrets(config)]
    return tuple(FieldError(error.field, _masked(error.message, secrets)) for error in errors)


def _masked(text: str, secrets: Sequence[str]) -> str:
    for secret in secrets:
        text = text.replace(secret, HIDDEN)
    return text


# The properties that identify a connector's source.
_SOURCE: Final = (
    "connector.class",
    "database.dbname",
    "slot.name",
    "publication.name",
    "topic.prefix",
    "table.include.list",
)


def is_working(status: ConnectorStatus) -> bool:
    """Return whether a connector and all of its tasks are RUNNING."""
    states = {status.state, *(task.state for task in status.tasks)}
    return bool(status.tasks) and states == {"RUNNING"}


def foreign(
    live: Mapping[str, str], wanted: Mapping[str, str], definition: Definition | None
) -> tuple[str, ...]:
    """List the properties that suggest that a connector belongs to another pipeline. Pure.

    Only two kinds of difference count:

    - The property selects what the connector reads, for example `table.include.list`.
    - The live value changes the record format from what `definition` specifies. This check is skipped
      if `definition` is None.
    """
    form = [one.key for one in deviations(live, definition)] if definition is not None else []
    source = list(_SOURCE)
    adopted_table = (
        str(definition.outbox.table) if definition and not definition.ownership.our_connector else ""
    )
    same_tables = _tables_with_data(live) == _tables_with_data(wanted)
    # `adopt` narrows a list that would match our own tables; adding the heartbeat table changes no event.
    if (adopted_table and passes_filters(live, adopted_table)) or (
        same_tables and live.get("table.include.list")
    ):
        source.remove("table.include.list")
    return tuple(dict.fromkeys(key for key in (*source, *form) if live.get(key) != wanted.get(key)))


def _tables_with_data(config: Mapping[str, str]) -> list[str]:
    return [name for name in View(config).tables if not name.startswith(ADVISED_HEARTBEAT)]


def reasons_to_keep(
    live: Mapping[str, str],
    wanted: Mapping[str, str],
    findings: Sequence[Finding],
    definition: Definition | None,
    blocked: Sequence[str],
) -> tuple[str, ...]:
    """List the reasons not to replace a working connector's configuration, `live`, with `wanted`. Pure.

    - `apply` cannot set up an object that the connector needs. `blocked` has one message per such object.
    - `wanted` has a critical problem. `findings` holds the results of checking it.
    - The connector appears to belong to a different pipeline.
    """
    found = [f"plan: {why}" for why in blocked]
    found += [f"{finding.cause}" for finding in findings if finding.severity is Severity.CRITICAL]
    others = foreign(live, wanted, definition)
    if others:
        found.append(f"it was not created from this configuration ({', '.join(others[:3])})")
    return tuple(found)


def save_copy(folder: Path, name: str, config: Mapping[str, str], now: datetime) -> Path:
    """Save a configuration to a new file with mode 0600, and return the path.

    Plain-text secrets are included so that the configuration can be restored. Raises Failed if the file
    cannot be written.
    """
    plain = re.sub(r"[^A-Za-z0-9._-]", "_", name)
    path = folder / f"{plain}.{now:%Y%m%dT%H%M%S.%fZ}.json"
    document = {"name": name, "config": {key: value for key, value in config.items() if key != "name"}}
    try:
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w", encoding="utf-8") as file:
            file.write(json_text(document, indent=2) + "\n")
    except OSError as error:
        raise Failed(
            f"the current configuration cannot be saved: {error.strerror}",
            where=str(path),
            remedy="choose a folder with --backup-dir; nothing was changed",
        ) from error
    return path


def await_restart(client: ConnectClient, name: str, seconds: float = 0.0) -> None:
    """Wait until Connect stops reporting the old FAILED status after a restart or update.

    A task that fails again stays FAILED, so the wait has a limit: `seconds`, but at least RESTART_SECONDS.
    Reaching the limit is not an error.
    """
    for _ in backoff.attempts(max(seconds, RESTART_SECONDS), 0.2):
        if not ((status := client.status(name)) and status.failed):
            return


def watch_start(
    client: ConnectClient,
    name: str,
    seconds: float,
) -> ConnectorStatus:
    """Watch a starting connector for `seconds` and return its last status. Returns early if it fails.

    A connector with a wrong configuration often reports RUNNING at first. Most mistakes that pass Connect's
    validation make the task fail within 0.3 to 12 s (measured on Debezium 3.7.0.Final).
    """
    for _ in backoff.attempts(seconds, POLL_SECONDS):
        status = client.status(name)
        if status is None:
            raise Failed(f"connector {name} disappeared", where=client.where)
        if status.failed or status.state in ("STOPPED", "PAUSED"):
            break
    assert status is not None  # there is at least one attempt
    return status


def explain(status: ConnectorStatus) -> str:
    """Return a one-line explanation of why the connector is not working, or "" if it and its tasks run."""
    if status.failed:
        return status.trace_line or "failed with no stack trace; see the worker's log"
    if status.state == "STOPPED":
        return "no task runs; the slot is not in use and keeps WAL"
    if status.state == "PAUSED":
        return "delivers nothing; its replication connection stays open, and the slot keeps WAL"
    if not status.tasks:
        return (
            "no task: either the connector is still starting, or Debezium is waiting up to 30 minutes for "
            "a slot that is lost; to check the slot, run outboxctl connectors offsets show"
        )
    waiting = [task for task in status.tasks if task.state != "RUNNING"]
    return (
        f"task {waiting[0].id} is {waiting[0].state}: the workers are rebalancing, or no worker is free"
        if waiting
        else ""
    )


def expected_config(shard: Definition, client: ConnectClient) -> dict[str, str] | None:
    """Return the live connector's configuration, or None if there is no such connector.

    An external connector cannot be asked, and is taken to have the configuration of the definition.
    """
    if not shard.connect.has_api:
        return render_for_oldest(shard)
    return client.config(shard.connect.connector)


def refuse_other_form(definition: Definition, client: ConnectClient | None) -> None:
    """Raise Refused if the connector's record format differs from the format that the definition specifies.

    Two connector configurations are checked:

    - The one generated from the definition, because overrides in `connect.config` can change the format.
    - The one registered in Kafka Connect. Pass None as `client` to skip this one.

    Raises Unreachable if Connect does not respond.
    """
    for shard in definition.shards:
        refuse_form(render_for_oldest(shard), shard, "connect.config")
        live = expected_config(shard, client) if client is not None else None
        if live is not None:
            refuse_form(live, shard, f"connector {shard.connect.connector}")


def refuse_form(config: Mapping[str, str], definition: Definition, where: str) -> None:
    """Raise Refused if `config` produces a different record format than the definition specifies. Pure."""
    found = deviations(config, definition)
    if found:
        others = f" (also {', '.join(one.key for one in found[1:])})" if found[1:] else ""
        raise Refused(
            f"the connector's records cannot be reproduced: {found[0]}{others}",
            where=where,
            remedy=ONLY_THE_CONNECTOR,
        )
