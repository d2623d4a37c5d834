"""Name the privilege that the role of a connector of ordinary tables lacks, and the statement that gives it.

The catalogs are asked, because there may be no trace: after such an error in a snapshot, Debezium retries
forever and its task stays RUNNING (measured on 3.7.1.Final).
"""

from __future__ import annotations

from dataclasses import replace

from outbox_connectors.findings import NextStep
from outbox_connectors.shared.text import shell
from outbox_connectors.shared.text.quantities import some_of
from outbox_pipeline.servers.postgres.shell_commands import psql
from outbox_pipeline.watch.estimates.facts import Facts
from outbox_pipeline.watch.rules.next_steps import identifier
from outbox_pipeline.watch.rules.slot_and_offset import is_snapshot_due
from outbox_pipeline.watch.rules.task_failures import RESTART

_MOST_TABLES = 100  # in one command
# Whoever may create a connector can name any role and any table in it. So the command grants nothing until
# the administrator has named the role too.
_ROLE = shell.ShellVariable("CONNECTOR_ROLE", "set it to the role that is to have this privilege")


def missing_privilege(facts: Facts) -> tuple[str, NextStep] | None:
    """Return a reason and a step if the connector's role may not replicate, or read what its snapshot needs.

    Returns None if it lacks nothing, or if the sample does not have its privileges. They are sampled only
    while nobody reads the slot.
    """
    privileges = facts.postgres.privileges if facts.postgres else None
    if privileges is None:
        return None

    role = privileges.role
    if not privileges.may_replicate:
        advice = (
            "the connector's author chose this role, and REPLICATION lets it read every table's changes. "
            f"{_consent(role)}; on Amazon RDS, grant it rds_replication instead"
        )
        statement = replace(_ROLE, prefix="ALTER ROLE ", suffix=" REPLICATION")
        return f"role {role} may not replicate", NextStep(advice, (psql(statement), RESTART))

    if not privileges.unreadable_tables or not is_snapshot_due(facts):
        return None

    tables = privileges.unreadable_tables
    grants = [f"GRANT USAGE ON SCHEMA {schema} TO " for schema in privileges.unusable_schemas]
    grants.append(f"GRANT SELECT ON {', '.join(tables[:_MOST_TABLES])} TO ")
    command = psql(*(replace(_ROLE, prefix=grant) for grant in grants), stop_on_error=True)

    advice = f"the connector's author chose this role and the tables that it would read. {_consent(role)}"
    if len(tables) > _MOST_TABLES:
        advice += f"; the command covers {_MOST_TABLES} of the tables"
    reason = f"role {role} may not read {some_of(tables)}, which its snapshot needs"
    return reason, NextStep(advice, (command, RESTART))


def _consent(role: str) -> str:
    """Return the sentence that asks the administrator to name the role in the command's shell variable."""
    return f"If you agree, first set {_ROLE.name}={shell.command('{}', [identifier(role)])} in your shell"
