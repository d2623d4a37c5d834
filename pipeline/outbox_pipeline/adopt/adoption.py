"""Describe an existing outbox, and report what adopting it would change."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from outbox_connectors.definition import ManagedBy, TableName
from outbox_connectors.errors import Refused, Unreachable, UsageError
from outbox_pipeline.adopt import corrections, polled_table, report, survey
from outbox_pipeline.adopt.description import AdoptionChoices, Description, ServerAccess, describe
from outbox_pipeline.adopt.report import AdoptionReport
from outbox_pipeline.adopt.survey import ExistingConnector
from outbox_pipeline.connect import connector_files
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.servers import Connection, postgres
from outbox_pipeline.servers.postgres import logins
from outbox_pipeline.servers.postgres.logins import ADMIN_VARIABLE


def adopt_connector(
    access: ServerAccess,
    choices: AdoptionChoices,
    name: str | None,
    file: Path | None,
    resolve: Sequence[str],
    table: str | None,
) -> tuple[Description, AdoptionReport]:
    """Generate a definition and an adoption report for an existing connector. Changes nothing.

    `file` and `name` select the connector. They can be omitted if the cluster has only one.
    """
    resolved = {key: value for key, _, value in (entry.partition("=") for entry in resolve)}
    if not all(resolved.values()):
        raise UsageError("--resolve has no value", remedy="use --resolve PROPERTY=VALUE")
    if file is None:
        with ConnectClient(access.connect) as client:
            return _adopt_existing(access, choices, client, _fetch_registered(client, name, resolved), table)
    connector = survey.existing_connector(*connector_files.read_file(file, name), resolved)
    if choices.managed_by is ManagedBy.EXTERNAL:
        return _adopt_existing(access, choices, None, connector, table)
    with ConnectClient(access.connect) as client:
        try:
            client.names()
        except Unreachable as error:
            remedy = f"{error.remedy}; if it has no REST API, leave out --url and $OUTBOX_CONNECT_URL"
            raise Unreachable(error.problem, where=error.where, remedy=remedy) from error
        return _adopt_existing(access, choices, client, connector, table)


def _adopt_existing(
    access: ServerAccess,
    choices: AdoptionChoices,
    client: ConnectClient | None,
    connector: ExistingConnector,
    table: str | None,
) -> tuple[Description, AdoptionReport]:
    if not connector.uses_pgoutput:
        raise Refused(
            "cannot be adopted while its plugin.name is not pgoutput",
            where=f"connector {connector.name}",
            remedy="follow docs/how-to/existing/move-to-pgoutput.md to migrate it without losing events. "
            "The status, watch, doctor, slots and audit commands work without migrating",
        )
    with _open_session(
        access, connector.config["database.dbname"], logins.admin_variable(connector.view, os.environ)
    ) as conn:
        found = survey.add_topics_from_kafka(survey.read(conn, client, connector, table), access.kafka)
        described = describe(found, choices, {**os.environ, **access.secrets})
        if client is None:
            corrections.refuse_own_tables(found, described.definition)
        with ConnectClient(replace(described.definition.connect, auth=access.connect.auth)) as as_described:
            return described, report.build(conn, as_described, found, described)


def adopt_table(
    access: ServerAccess, choices: AdoptionChoices, table: str, topic: str | None, columns: Sequence[str]
) -> tuple[Description, AdoptionReport]:
    """Describe an outbox table that no connector reads. Changes nothing."""
    given = {field: column for field, _, column in (entry.partition("=") for entry in columns)}
    with _open_session(access, None) as conn:
        described = polled_table.describe(
            conn, TableName.parse(table), given, topic, choices, {**os.environ, **access.secrets}
        )
        return described, polled_table.build_report(conn, described.definition)


def _fetch_registered(
    client: ConnectClient, name: str | None, resolved: Mapping[str, str]
) -> ExistingConnector:
    names = (name,) if name else client.names()
    if len(names) != 1:
        problem = f"there are {len(names)} connectors"
        raise UsageError(
            problem,
            where=client.where,
            remedy="pass --connector NAME or --file FILE, or --table if no connector reads the outbox",
        )
    stored = client.stored_config(names[0])
    if stored is None:
        raise client.absent(names[0])
    return survey.existing_connector(names[0], stored, resolved)


def _open_session(access: ServerAccess, database: str | None, variable: str = ADMIN_VARIABLE) -> Connection:
    return postgres.open_admin_session(
        logins.from_environment(os.environ, access.definition, variable), database
    )
