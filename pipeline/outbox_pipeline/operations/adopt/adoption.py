"""Describe an existing outbox, and report what adopting it would change."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from outbox_connectors.definition import TableName
from outbox_connectors.errors import Refused, UsageError
from outbox_connectors.shared.text.masking import Secret
from outbox_pipeline.connect import registration
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.operations.adopt import polled_table, report, survey
from outbox_pipeline.operations.adopt.description import (
    ADMIN_VARIABLE,
    AdoptionChoices,
    Description,
    ServerAccess,
    describe,
)
from outbox_pipeline.operations.adopt.report import AdoptionReport
from outbox_pipeline.operations.adopt.survey import ExistingConnector
from outbox_pipeline.servers import Connection, postgres


def of_connector(
    access: ServerAccess,
    choices: AdoptionChoices,
    name: str | None,
    file: Path | None,
    resolve: Sequence[str],
    table: str | None,
) -> tuple[Description, AdoptionReport]:
    """Adopt the connector in `file`, or the one called `name`, or the only one. Changes nothing."""
    with ConnectClient(access.connect) as client:
        return _of_existing(access, choices, client, _connector(client, name, file, resolve), table)


def _of_existing(
    access: ServerAccess,
    choices: AdoptionChoices,
    client: ConnectClient,
    connector: ExistingConnector,
    table: str | None,
) -> tuple[Description, AdoptionReport]:
    if not connector.uses_pgoutput:
        raise Refused(
            "cannot be adopted while its plugin.name is not pgoutput",
            where=f"connector {connector.name}",
            remedy="docs/how-to/move-to-pgoutput.md moves it over without losing an event; status, watch, "
            "doctor, slots and audit work as it is",
        )
    with _session(connector.config["database.dbname"]) as conn:
        found = survey.with_topics(survey.read(conn, client, connector, table), access.kafka)
        described = describe(found, choices, {**os.environ, **access.secrets})
        with ConnectClient(described.definition.connect) as as_described:
            return described, report.build(conn, as_described, found, described)


def of_table(
    access: ServerAccess, choices: AdoptionChoices, table: str, topic: str | None, columns: Sequence[str]
) -> tuple[Description, AdoptionReport]:
    """Adopt a table that no connector reads. Changes nothing."""
    given = {field: column for field, _, column in (entry.partition("=") for entry in columns)}
    with _session(None) as conn:
        described = polled_table.describe(
            conn, TableName.parse(table), given, topic, choices, {**os.environ, **access.secrets}
        )
        return described, polled_table.report(conn, described.definition)


def _connector(
    client: ConnectClient, name: str | None, file: Path | None, resolve: Sequence[str]
) -> ExistingConnector:
    resolved = {key: value for key, _, value in (entry.partition("=") for entry in resolve)}
    if not all(resolved.values()):
        raise UsageError("--resolve has no value", remedy="write --resolve PROPERTY=VALUE")
    if file is not None:
        return survey.existing_connector(*registration.read_file(file, name), resolved)
    names = (name,) if name else client.names()
    if len(names) != 1:
        problem = f"there are {len(names)} connectors"
        raise UsageError(
            problem,
            where=client.where,
            remedy="give --connector NAME or --file FILE, or --table if no connector reads the outbox",
        )
    stored = client.stored_config(names[0])
    if stored is None:
        raise client.absent(names[0])
    return survey.existing_connector(names[0], stored, resolved)


def _session(database: str | None) -> Connection:
    return postgres.admin_session(Secret(os.environ.get(ADMIN_VARIABLE, "")), database)
