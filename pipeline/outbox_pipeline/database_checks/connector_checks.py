"""Check a connector's configuration and its database.

`connectors validate`, `connectors register`, `doctor`, `status` and the watch all call `run`, so they report
the same problems. A new check belongs in `database_checks.CHECKS` or in `outbox_connectors.checks`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from outbox_connectors import checks
from outbox_connectors.checks import value_rules
from outbox_connectors.checks.codes import Trait, has_trait
from outbox_connectors.connector.config_view import View
from outbox_connectors.connector.versions import Version
from outbox_connectors.definition import Definition
from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_pipeline.database_checks import (
    captured_table,
    database_checks,
    missing_heartbeat,
    record_keys,
    wide_publication,
)
from outbox_pipeline.database_checks.database_checks import ConnectorState, SourceDatabase
from outbox_pipeline.servers.plan import APPLY
from outbox_pipeline.servers.postgres import positions
from outbox_pipeline.servers.postgres.captured_tables import HEARTBEAT_QUERY
from outbox_pipeline.servers.postgres.shell_commands import for_standby


@dataclass(frozen=True, slots=True)
class ConnectorFindings:
    """The results of all checks of one connector.

    `of_config` covers the configuration and the columns of the outbox table. `of_database` covers the
    database as it will be once the task has started.

    `present_problems` lists the critical findings about the database and the Event Router's columns, but
    omits problems that would appear only when the task next starts. It also lists the warnings about replica
    identities and unpublished tables, because writes may already be failing or skipped unnoticed.
    """

    of_config: tuple[Finding, ...]
    of_database: tuple[Finding, ...] = ()
    present_problems: tuple[Finding, ...] = ()

    @property
    def missing_heartbeat_table(self) -> Finding | None:
        """The finding about a missing heartbeat table, or None if there is no such finding."""
        for finding in self.of_database:
            if finding.code == "no_such_table" and finding.evidence.get("property") == HEARTBEAT_QUERY:
                return finding
        return None


def run(
    config: Mapping[str, str],
    database: SourceDatabase | None,
    state: ConnectorState,
    *,
    debezium: Version | None = None,
    pipeline: Definition | None = None,
) -> ConnectorFindings:
    """Check a connector's configuration, and compare it with its database. Performs no I/O.

    `database` is the result of `database_checks.read`, or None if the database could not be read. `debezium`
    defaults to the newest version. `pipeline` is the definition file that describes the connector, if any.

    A connector that does not read PostgreSQL is only checked for literal secrets.
    """
    view = View(config)
    if not view.reads_postgres:
        return ConnectorFindings(tuple(value_rules.literal_secrets(view)))

    of_config = checks.check(
        config,
        debezium=debezium,
        postgres_major=database.server.major if database else None,
        table=database.outbox if database else None,
        own_format=pipeline is None or not pipeline.ownership.all_ours,
    )
    if database is None:
        return ConnectorFindings(tuple(of_config))

    if database.tables.publication_exists:  # so Debezium will not create one for all tables
        of_config = [finding for finding in of_config if finding.code != "all_tables"]

    of_database = database_checks.findings(database, state)
    if pipeline is not None:
        of_database = [replace(finding, next_step=_step_of_pipeline(finding)) for finding in of_database]

    if database.server.in_recovery:
        of_config = [_without_writes(finding) for finding in of_config]
        of_database = [_without_writes(finding) for finding in of_database]

    present_problems = _present_problems(database, of_config, of_database)
    return ConnectorFindings(tuple(of_config), tuple(of_database), present_problems)


def _present_problems(
    database: SourceDatabase, of_config: list[Finding], of_database: list[Finding]
) -> tuple[Finding, ...]:
    """Return the current problems. Critical problems that affect the application's writes come first."""
    # `of_database` also has the tables that a starting task would publish, so this check is repeated.
    of_writes = list(captured_table.replica_identity(database.tables)) if database.view.streams else []
    if any(finding.code == wide_publication.CODE for finding in of_database):
        of_writes = [wide_publication.mentioned_in(finding) for finding in of_writes]
    of_writes += [one for one in of_database if one.code == record_keys.CODE and not one.is_precaution]

    present = of_writes + [finding for finding in of_database if finding.code != "no_replica_identity"]
    present += [finding for finding in of_config if has_trait(finding, Trait.ROUTER_COLUMN)]
    critical = [finding for finding in present if finding.severity is Severity.CRITICAL]
    doubtful = of_writes + [finding for finding in of_database if unpublished_tables(finding)]
    return (*critical, *(finding for finding in doubtful if finding.severity is Severity.WARNING))


def unpublished_tables(finding: Finding) -> list[str]:
    """Return the names of the tables that a finding reports as not published."""
    names = finding.evidence.get("tables") if finding.code == "not_published" else None
    return names if isinstance(names, list) else []


def _without_writes(finding: Finding) -> Finding:
    """Adapt a finding's next step for a connector that reads from a read-only standby."""
    is_about_heartbeats = (
        has_trait(finding, Trait.HEARTBEAT) or finding.evidence.get("property") == HEARTBEAT_QUERY
    )
    step = missing_heartbeat.ON_STANDBY if is_about_heartbeats else for_standby(finding.next_step)
    return replace(finding, next_step=step)


def _step_of_pipeline(finding: Finding) -> NextStep:
    """Adapt a finding's next step for a pipeline, where outboxctl manages the publication and the slot."""
    # The warnings are about other tables than the outbox, which `apply` does not publish.
    if finding.code in ("publication_missing", "not_published") and finding.severity is Severity.CRITICAL:
        return NextStep(commands=(APPLY,))
    if finding.code in (positions.PositionCode.SLOT_LOST, database_checks.LATE_PUBLICATION):
        return positions.RECOVERY
    return finding.next_step
