"""Report the missing privileges and short time-outs of a connector's role, and their repair. No I/O."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from outbox_connectors.checks.finding_kinds import EMITS_MESSAGE
from outbox_connectors.connector.config_view import View
from outbox_connectors.findings import Finding, FindingKind, NextStep, Severity
from outbox_connectors.shared.text import shell
from outbox_connectors.shared.text.formatting import duration
from outbox_connectors.shared.text.quantities import some_of
from outbox_pipeline.servers.postgres.captured_tables import (
    HEARTBEAT_QUERY,
    CapturedTables,
    ConnectorPrivileges,
    FeatureWrite,
)
from outbox_pipeline.servers.postgres.shell_commands import psql

_MOST_TABLES: Final = 100  # in one command
# Anyone who can create a connector can put any role and table into its configuration. The command therefore
# grants nothing until the administrator has confirmed the role.
_ROLE: Final = shell.ShellVariable("CONNECTOR_ROLE", "set it to the role that should receive this privilege")
SHORT_TIMEOUT_SECONDS: Final = 600.0  # `doctor` recommends this idle_in_transaction_session_timeout
_TIME: Final = re.compile(r"\s*\+?(\d*\.?\d+(?:e[+-]?\d+)?)\s*(us|ms|s|min|h|d|)\s*")
_UNIT_SECONDS: Final = {"us": 1e-6, "ms": 0.001, "": 0.001, "s": 1, "min": 60, "h": 3600, "d": 86_400}
# A missing privilege is only logged, but a missing table restarts the task (measured with Debezium 3.7.1).
_WITHOUT_HEARTBEAT_TABLE: Final = "every heartbeat makes the task restart, which delays or stops delivery"
# What happens if the connector cannot do the writes that a property asks for. Its task stays RUNNING.
_WITHOUT_FEATURE: Final = {
    HEARTBEAT_QUERY: "the query fails and the slot does not advance while the captured tables are idle",
    "signal.data.collection": "an incremental snapshot cannot run",
}


def findings(privileges: ConnectorPrivileges, *, streams: bool, takes_snapshot: bool) -> Iterator[Finding]:
    """Report a role that lacks REPLICATION, or cannot read the tables of an upcoming snapshot."""
    role = privileges.role
    consent = _consent(role)

    if streams and not privileges.may_replicate:
        advice = (
            "the role name comes from the connector's configuration, so review it first. REPLICATION allows "
            f"the role to read changes to every table. {consent}. On Amazon RDS, grant rds_replication "
            "instead"
        )
        statement = replace(_ROLE, prefix="ALTER ROLE ", suffix=" REPLICATION")
        step = NextStep(advice, (psql(statement, writes=True),))
        cause = f"role {role} lacks the REPLICATION attribute"
        yield Finding(cause, step, code="no_replication", severity=Severity.CRITICAL, kind=FindingKind.STOPS)

    tables = privileges.unreadable_tables
    if takes_snapshot and tables:
        grants = [f"GRANT USAGE ON SCHEMA {schema} TO " for schema in privileges.unusable_schemas]
        grants.append(f"GRANT SELECT ON {', '.join(tables[:_MOST_TABLES])} TO ")
        command = psql(*(replace(_ROLE, prefix=grant) for grant in grants), writes=True, stop_on_error=True)

        advice = (
            "the role and table names come from the connector's configuration, so review them first. "
            f"{consent}"
        )
        if len(tables) > _MOST_TABLES:
            advice += f". The command covers only the first {_MOST_TABLES} tables"
        yield Finding(
            f"role {role} cannot read {some_of(tables)}, which the snapshot needs",
            NextStep(advice, (command,)),
            code="unreadable_table",
            severity=Severity.CRITICAL,
            evidence={"tables": tables},
            kind=FindingKind.STOPS,
        )


def hidden_rows(privileges: ConnectorPrivileges, live: CapturedTables) -> Iterator[Finding]:
    """Report the tables whose row-level security may silently hide rows from a snapshot."""
    role = privileges.role
    restricted = sorted(privileges.row_security)
    if not restricted:
        return

    # The statistics can be out of date, so a table that seems to be empty still gets the warning.
    empty = {table.quoted for table in live.tables if table.holds_rows and not table.may_have_rows}
    hidden = [table for table in restricted if not privileges.row_security[table] and table not in empty]
    tables = hidden or restricted
    cause = f"row-level security may hide rows of {some_of(tables)} from role {role}"
    explanation: tuple[str, ...] = (
        "If it does, the snapshot misses these rows without an error",
        "If the role can see every existing row, the snapshot is complete",
    )
    if hidden:
        cause = (
            f"row-level security hides the rows of {some_of(tables)} from role {role}, so the snapshot "
            "misses them"
        )
        explanation = (
            "Either no policy grants the role access, or a policy depends on the application's session",
        )

    advice = (
        "the role name comes from the connector's configuration, so review it first. BYPASSRLS allows the "
        "role to see all rows of every table that it can read. To give access to a single table, create a "
        "policy for the role with USING (true) instead. If a snapshot was already taken, repeat it "
        f"afterwards. {_consent(role)}"
    )
    if not hidden:
        advice = (
            "connect as the connector's role and count the rows. If no rows are hidden, this warning clears "
            "once the snapshot has finished. Otherwise, give the role access before the snapshot starts: "
            f"{advice}"
        )
    yield Finding(
        cause,
        NextStep(advice, (psql(replace(_ROLE, prefix="ALTER ROLE ", suffix=" BYPASSRLS"), writes=True),)),
        explanation=explanation,
        code="row_security",
        severity=Severity.CRITICAL if hidden else Severity.WARNING,
        evidence={"tables": tables},
        kind=FindingKind.LOSES_EVENTS,
    )


def snapshot_timeouts(privileges: ConnectorPrivileges, below_seconds: float) -> Finding | None:
    """Report the role's time-outs that are shorter than `below_seconds`, because they can end a snapshot.

    Debezium then starts the snapshot again, and its task stays RUNNING (measured with Debezium 3.7.1).
    """
    short = {}
    for name, text in sorted(privileges.timeouts.items()):
        match = _TIME.fullmatch(text or "")
        if match and 0 < (seconds := float(match[1]) * _UNIT_SECONDS[match[2]]) < below_seconds:
            short[name] = seconds
    if not short:
        return None

    role = privileges.role
    values = " and ".join(
        f"{name} = {duration(seconds) if seconds >= 1 else f'{seconds * 1000:g} ms'}"
        for name, seconds in short.items()
    )
    changes = (
        replace(_ROLE, prefix="ALTER ROLE ", suffix=f" IN DATABASE {privileges.database} SET {name} = 0")
        for name in short
    )
    advice = (
        "as an administrator, turn the time-out off for the connector's role. This applies from the next "
        "attempt, and to every program that uses the role. The role name comes from the connector's "
        f"configuration, so review it first. {_consent(role)}"
    )
    return Finding(
        f"role {role} has {values}",
        NextStep(advice, (psql(*changes, writes=True, stop_on_error=True),)),
        explanation=(
            "If a time-out interrupts the snapshot, the snapshot starts again from the first row and may "
            "never finish",
        ),
        code="snapshot_timeout",
        severity=Severity.WARNING,
        evidence={"timeouts": short},
        kind=FindingKind.STOPS,
        is_precaution=True,
    )


def unusable_features(privileges: ConnectorPrivileges, view: View) -> Iterator[Finding]:
    """Report a missing table or privilege that the heartbeat query or the signal table needs."""
    for feature, effect in _WITHOUT_FEATURE.items():
        writes = [entry for entry in privileges.writes if entry.feature == feature]
        created = {entry.write.table for entry in writes if "CREATE" in entry.write.privileges}
        missing = [entry.write for entry in writes if not entry.access and entry.write.table not in created]
        if missing:
            name = ".".join(filter(None, (missing[0].schema, missing[0].table)))
            cause = f"{feature} needs table {name}, which does not exist"
            result = _WITHOUT_HEARTBEAT_TABLE if feature == HEARTBEAT_QUERY else effect
            step = NextStep(
                f"create the table and add it to the publication, or correct its name in {feature}"
            )
            evidence = {"property": feature}
            yield Finding(
                cause,
                step,
                explanation=(f"As a result, {result}",),
                code="no_such_table",
                severity=Severity.WARNING,
                evidence=evidence,
                kind=FindingKind.STOPS,
            )

        lacking = [grant for entry in writes for grant in _lacking_grants(entry)]
        function = privileges.denied_message_function
        if feature == HEARTBEAT_QUERY and function and view.heartbeats:
            lacking += [f"EXECUTE ON FUNCTION {function}"] if EMITS_MESSAGE.search(view.get(feature)) else []
        if lacking := list(dict.fromkeys(lacking)):
            grants = (replace(_ROLE, prefix=f"GRANT {grant} TO ") for grant in lacking)
            advice = (
                "the role and object names come from the connector's configuration, so review them first. "
                f"{_consent(privileges.role)}"
            )
            yield Finding(
                f"role {privileges.role} lacks {some_of(lacking)}, which {feature} needs",
                NextStep(advice, (psql(*grants, writes=True, stop_on_error=True),)),
                explanation=(f"As a result, {effect}",),
                code="missing_privilege",
                severity=Severity.WARNING,
                evidence={"property": feature},
                kind=FindingKind.STOPS,
            )


def _lacking_grants(entry: FeatureWrite) -> Iterator[str]:
    """Yield the privileges that the role is missing for a write, in GRANT syntax."""
    write, access = entry.write, entry.access
    if access is None:
        return

    for privilege in ("USAGE", *write.privileges):
        if privilege not in access.privileges:
            is_on_schema = privilege in ("USAGE", "CREATE")
            yield f"{privilege} ON {f'SCHEMA {access.schema}' if is_on_schema else access.quoted}"
    for column, sequence in access.unusable_sequences.items():
        if write.columns is not None and column not in write.columns:
            yield f"USAGE ON SEQUENCE {sequence}"


def _consent(role: str) -> str:
    assignment = f"{_ROLE.name}={shell.command('{}', [role])}"
    return f"To confirm the role, set {assignment} in your shell before you run the command"
