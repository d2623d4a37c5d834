"""Determine what registering a configuration would do, and whether that is safe. Changes nothing."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

import psycopg

from outbox_connectors.connector.config_view import View, passes_filters, understands_filters
from outbox_connectors.connector.table_topics import router_of
from outbox_connectors.connector.versions import Version
from outbox_connectors.definition import Capture, Definition
from outbox_connectors.errors import OutboxError
from outbox_connectors.findings import Finding, FindingKind, NextStep, Severity
from outbox_connectors.shared.service import backoff
from outbox_connectors.shared.text.formatting import count
from outbox_connectors.shared.text.masking import Secret
from outbox_connectors.shared.text.quantities import some_of
from outbox_pipeline.connect import answers, registration, source_login, source_server
from outbox_pipeline.connect.control import Target
from outbox_pipeline.connect.registration import CheckedConfig, Registration
from outbox_pipeline.connect.source_login import ChosenLogin
from outbox_pipeline.connect.transport import NotOffered
from outbox_pipeline.database_checks import connector_checks, database_checks
from outbox_pipeline.database_checks.connector_checks import ConnectorFindings
from outbox_pipeline.database_checks.database_checks import ConnectorState, SourceDatabase
from outbox_pipeline.servers import postgres
from outbox_pipeline.servers.postgres import logins
from outbox_pipeline.servers.postgres.captured_tables import CapturedTables
from outbox_pipeline.servers.postgres.shell_commands import CommandTarget

GUIDE: Final = "docs/how-to/existing/register-connectors.md"
_SLOT_RELEASE_SECONDS: Final = 10.0  # for the task of a connector that has just been deleted to end


@dataclass(frozen=True, slots=True)
class _Database:
    login: Secret | None = None
    source: SourceDatabase | None = field(default=None, repr=False)
    problem: OutboxError | None = None


def review(target: Target, config: Mapping[str, str]) -> Registration:
    """Validate `config` with Connect, check it against its database, and assess the changes it makes.

    If Connect rejects the configuration, the result has errors and findings, but no assessment of the
    changes. For an update, the result's `login` is for the database that the connector currently reads,
    because the stored offset refers to that database. Raises Failed if Debezium's PostgreSQL connector is
    needed but not installed.
    """
    client = target.client
    debezium = registration.require_debezium(client) if View(config).reads_postgres else None
    live = client.stored_config(target.name)
    errors = registration.validate(client, target.name, config)

    login = source_login.for_config(config, client, target.definition)
    plan = Registration(target.name, config, live, errors, (), login=login.conninfo)
    plan = (_review_creation if live is None else _review_update)(target, plan, login, debezium)
    if not source_login.is_pooled(config, client, target.definition):
        return plan

    step = NextStep(answers.USE_DIRECT_ADDRESS)
    pooled = Finding(
        answers.POOLED_ADDRESS,
        step,
        code="pooled_address",
        severity=Severity.CRITICAL,
        kind=FindingKind.STOPS,
    )
    objections = (*plan.objections, "connect through a pooler") if plan.changes else plan.objections
    return replace(plan, findings=(pooled, *plan.findings), objections=objections)


def _review_creation(
    target: Target, plan: Registration, login: ChosenLogin, debezium: Version | None
) -> Registration:
    """Add the findings about a new connector to its plan. Critical findings also add an objection."""
    for _ in backoff.pace_attempts(_SLOT_RELEASE_SECONDS, registration.POLL_SECONDS):
        database = _read_database(login, plan.config, debezium)
        if database.source is None or not database.source.is_slot_active:
            break

    state = ConnectorState(is_new=True, has_offset=False)
    checked = _check(plan.config, database, state, debezium, target)
    findings = (*checked.of_config, *checked.of_database)

    # apply would create the pipeline's own connector with the same configuration.
    objectionable = _critical(findings if target.pipeline is None else checked.of_database)
    if not objectionable:
        return replace(plan, findings=findings)

    objection = f"start with {count(len(objectionable), 'critical problem')}"
    return replace(plan, findings=findings, objections=(objection,))


def _review_update(
    target: Target, plan: Registration, login: ChosenLogin, debezium: Version | None
) -> Registration:
    """Add the findings about an existing connector to its plan. New problems also add objections."""
    client, config, live = target.client, plan.config, plan.live or {}
    database = _requiring_added_tables(_read_database(login, config, debezium), live)
    tables = database.source.tables if database.source else None
    state = database_checks.fetch_state(client, target.name) if tables else ConnectorState()

    checked = _check(config, database, replace(state, is_updated=bool(plan.changes)), debezium, target)
    findings = (*checked.of_config, *checked.of_database)
    plan = replace(plan, findings=findings, has_failed=target.status().failed)
    if plan.errors or plan.action == "none":
        return plan

    is_readdressed = not source_server.is_same_server(live, config)
    # A new address is treated as a different server, unless a database connection shows that it is the same.
    is_other_server = is_readdressed and not source_login.is_shown_to_reach(plan.login, config, live, client)
    is_other_database = is_other_server or live.get("database.dbname") != config.get("database.dbname")
    live_login = source_login.for_config(live, client, target.definition) if is_other_database else login

    live_database = _read_database(live_login, live, debezium)
    of_live = _check(live, live_database, state, debezium, target)
    present = () if is_other_database else _critical(of_live.present_problems)
    before = CheckedConfig(live, (*of_live.of_config, *present))
    wanted = CheckedConfig(config, (*checked.of_config, *_critical(checked.of_database)))

    names = [table.name for table in tables.tables] if tables else None
    has_run = not plan.has_failed or _has_run(target)
    objections = registration.objections(
        before, wanted, names, is_other_server=is_other_server, has_run=has_run
    )
    if has_run and _abandons_snapshot(target, plan, live_database.source):
        objections += (
            "abandon its initial snapshot, so the rows that it has not sent yet would never arrive",
        )
    return replace(
        plan,
        findings=(*plan.findings, *(_added_tables(live, config, tables) if plan.changes else ())),
        login=live_login.conninfo,
        has_run=has_run,
        objections=objections,
        undo_needs_consent=bool(
            registration.objections(wanted, before, names, is_other_server=is_other_server)
        ),
    )


def _abandons_snapshot(target: Target, plan: Registration, database: SourceDatabase | None) -> bool:
    """Return whether an update turns snapshots off before the first snapshot has finished."""
    before, after = (
        View(config).takes_snapshot(has_offset=False) for config in (plan.live or {}, plan.config)
    )
    # The offset is stored up to a minute after the snapshot, but the task starts to read its slot at once.
    if after or not before or (database is not None and database.is_slot_active):
        return False
    return database_checks.fetch_state(target.client, target.name).has_offset is False


def review_without_connect(
    name: str, config: Mapping[str, str], definition: Definition | None = None
) -> Registration:
    """Check a configuration without Kafka Connect. Also check its database if credentials are available."""
    database = _read_database(source_login.for_config(config, None, definition), config, None)
    checked = _check(config, database, ConnectorState(is_updated=True), None, None)
    return Registration(name, config, None, (), (*checked.of_config, *checked.of_database))


def _critical(findings: Sequence[Finding]) -> list[Finding]:
    return [finding for finding in findings if finding.severity is Severity.CRITICAL]


def _check(
    config: Mapping[str, str],
    database: _Database,
    state: ConnectorState,
    debezium: Version | None,
    target: Target | None,
) -> ConnectorFindings:
    """Run the checks, add connection options to the suggested commands, and list any skipped checks.

    `target` is None if Kafka Connect is not used. In that case, steps that need Connect have advice but no
    commands.
    """
    pipeline = target.pipeline if target else None
    checked = connector_checks.run(config, database.source, state, debezium=debezium, pipeline=pipeline)
    notes = tuple(_not_checked(config, database))
    if database.login is None or database.source is None:
        return replace(checked, of_database=notes)

    if pipeline is None:
        of_login = CommandTarget.of_login(database.login, database.source.name)
        options = ("--connector", *((target.name, "--url", target.client.url) if target else ()))
        commands = replace(of_login, options=options, capture=Capture.TABLES, external=target is None)
    else:
        commands = CommandTarget.of(pipeline)

    addressed = [
        replace(finding, next_step=commands.address(finding.next_step)) for finding in checked.of_database
    ]
    return replace(checked, of_database=(*notes, *addressed))


def _has_run(target: Target) -> bool:
    """Return whether a failed connector may have stored an offset or written a record."""
    topics = target.client.tracked_topics(target.name)
    if topics:
        return True

    try:
        return target.client.offsets(target.name) is not None
    except NotOffered:
        return True
    except OutboxError:
        # The cause of the task's failure, such as wrong Kafka credentials, makes this request fail too. If
        # the worker does not track topics either, there is no evidence that the connector is new.
        return topics is None


def _read_database(login: ChosenLogin, config: Mapping[str, str], debezium: Version | None) -> _Database:
    if login.conninfo is None:
        return _Database(problem=login.problem)

    try:
        with source_login.open_session(login.conninfo, config) as conn:
            return _Database(login.conninfo, database_checks.read(conn, config, debezium))
    except OutboxError as error:
        return _Database(problem=error)
    except psycopg.errors.LockNotAvailable as error:  # a lock is no reason to deploy without the checks
        raise postgres.failure(error) from error
    except psycopg.Error as error:
        return _Database(problem=postgres.failure(error))


def _requiring_added_tables(database: _Database, live: Mapping[str, str]) -> _Database:
    """Mark newly captured tables as required, even if they are matched only by a pattern or a schema."""
    source = database.source
    if source is None or not understands_filters(live):
        return database

    before = replace(source.tables, config=live)
    added = frozenset(
        table.name
        for table in before.tables
        if source.tables.is_wanted(table) and not before.is_wanted(table)
    )
    return replace(database, source=replace(source, tables=replace(source.tables, required=added)))


def _not_checked(config: Mapping[str, str], database: _Database) -> Iterator[Finding]:
    """Yield a note about the checks that could not be run against the database."""
    view = View(config)
    if not view.reads_postgres:
        yield _note(
            "not_checked",
            "this is not a Debezium PostgreSQL connector, so it was only checked for plain-text secrets",
        )
        return

    if database.source is None:
        what = "the Event Router's columns" if view.routers else "the tables"
        cause = (
            f"{what}, the role and the publication were not checked, because there is no database connection"
        )
        if database.problem is not None:
            cause += f": {database.problem.problem}"
        yield _note("not_checked", cause, logins.remedy(view) if view.get("database.dbname") else "")
        return

    outbox = database.source.outbox
    if view.routers and not (outbox and router_of(view, outbox.name)):
        cause = (
            "the Event Router's columns were not checked, because the outbox table could not be identified"
        )
        yield _note("not_checked", cause)


def _added_tables(
    live: Mapping[str, str], wanted: Mapping[str, str], database: CapturedTables | None
) -> Iterator[Finding]:
    """Yield notes on whether newly added tables are published, and how to send their existing rows."""
    view = View(wanted)
    if not (view.reads_postgres and understands_filters(live) and understands_filters(wanted)):
        return

    by_state: dict[str, list[str]] = {}
    for name, state in _publication_states(view, database).items():
        has_data = not view.is_heartbeat_table(name) and name != view.get("signal.data.collection")
        if has_data and not passes_filters(live, name):
            by_state.setdefault(state, []).append(name)

    for state, names in by_state.items():
        yield _note(
            "table_added",
            f"the update adds {some_of(names)}, {state}",
            _snapshot_advice(view, names, on_standby=database is not None and database.on_standby),
        )


def _publication_states(view: View, database: CapturedTables | None) -> dict[str, str]:
    """Describe, for each table that the connector includes, whether PostgreSQL sends its changes."""
    if database is None:
        entries = [entry.replace("\\.", ".") for entry in view.names("table.include.list")]
        return dict.fromkeys(entries, "but the publication was not checked")

    states = {}
    for table in database.tables:
        if not table.holds_rows or not database.is_wanted(table):
            continue

        if database.publication is None:
            state = "and the slot's plug-in does not need a publication"
        elif table.published:
            state = f"which publication {database.publication} already includes"
        elif view.autocreate_mode == "filtered":
            state = f"which Debezium is expected to add to publication {database.publication}"
        else:
            state = f"which publication {database.publication} does not include"
        states[table.root if database.via_root else table.name] = state
    return states


def _snapshot_advice(view: View, tables: Sequence[str], *, on_standby: bool) -> str:
    if view.get("snapshot.mode") == "always":
        return "the existing rows will be sent, because snapshot.mode=always takes a snapshot at every start"

    how = "set signal.data.collection to a signal table and insert an execute-snapshot signal"
    if signal_table := view.get("signal.data.collection"):
        how = f"insert an execute-snapshot signal for {some_of(list(tables))} into {signal_table}"
    if on_standby:
        how += " on the primary. Because the connector reads a standby, it also needs read.only=true"
    return (
        "take a snapshot to deliver the existing rows. Make sure that the connector's role has SELECT on "
        f"the table, then {how}. For a table without a primary key, the signal's data needs "
        '"type": "blocking". Alternatively, to resend all tables, run connectors stop, connectors offsets '
        f"reset and connectors resume (see {GUIDE})"
    )


def _note(code: str, cause: str, advice: str = "") -> Finding:
    return Finding(cause, NextStep(advice), code=code, severity=Severity.OK)
