"""Report a connector whose slot does not advance while its tables are idle, and suggest a heartbeat.

Each step is tested in tests/integration/adopt/test_table_connectors.py, or in a scenario with a standby.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from outbox_connectors.connector.config_view import DEBEZIUM_HEARTBEAT, View, passes_filters
from outbox_connectors.connector.table_topics import heartbeat_bypass
from outbox_connectors.findings import Finding, FindingKind, NextStep, Severity
from outbox_connectors.shared.text.quantities import some_of
from outbox_pipeline.servers.plan import quoted
from outbox_pipeline.servers.postgres.captured_tables import HEARTBEAT_QUERY, CapturedTables
from outbox_pipeline.servers.postgres.shell_commands import psql
from outbox_pipeline.servers.postgres.step_sql import with_one_lock, write_check

_HEARTBEAT_QUERY: Final = "INSERT INTO {} VALUES (1, now()) ON CONFLICT (id) DO UPDATE SET at = now()"
_INSERTING_HEARTBEAT_QUERY: Final = "DELETE FROM {0} WHERE id = 1; INSERT INTO {0} VALUES (1, now())"
ON_STANDBY: Final = NextStep(
    f"capture a table named {DEBEZIUM_HEARTBEAT}, and schedule a job on the primary that updates it every "
    f"minute. Do not set {HEARTBEAT_QUERY}, because the connector cannot write to a standby"
)


def check(live: CapturedTables) -> Finding | None:
    """Return a `no_heartbeat` finding if the connector is known to have no working heartbeat, else None."""
    view = View(live.config)
    if any(key.startswith("heartbeat.") for key in view.references):
        return None

    why = _why_none_on_standby(live) if live.on_standby else _why_none(live, view)
    if not why:
        return None
    harmless = "This is harmless if a job on the primary already updates one of the captured tables regularly"
    return Finding(
        f"the connector's slot does not advance while the captured tables are idle, because {why}",
        _add_heartbeat(live, view),
        explanation=(harmless,) if live.on_standby else (),
        code="no_heartbeat",
        severity=Severity.WARNING,
        source="measured on Debezium 3.7.1.Final",
        kind=FindingKind.STOPS,
    )


def _why_none(live: CapturedTables, view: View) -> str:
    """Return the reason why the connector has no working heartbeat, or "" if it appears to have one."""
    query = view.get(HEARTBEAT_QUERY)
    if not (view.heartbeats and query):
        return "no heartbeat query is enabled"

    targets = [table for table in live.tables if view.is_heartbeat_target(table.name) and live.is_sent(table)]
    # Debezium only logs most errors of the query, so check the table for evidence that the query works.
    works = any(table.may_have_rows or not table.holds_rows for table in targets)
    if works or "pg_logical_emit_message" in query.lower():
        return ""
    if targets:
        return f"the heartbeat query has not written a row to {some_of([one.name for one in targets])} yet"
    return "the heartbeat query does not write to a published table"


def _why_none_on_standby(live: CapturedTables) -> str:
    without_query = View({**live.config, HEARTBEAT_QUERY: ""})  # it cannot write to its table there
    if any(without_query.is_heartbeat_table(table.name) for table in live.captured):
        return ""
    return "no known heartbeat table is captured, and a heartbeat query cannot write to a standby"


def _add_heartbeat(live: CapturedTables, view: View) -> NextStep:
    """Return the step that gives the connector a heartbeat table.

    The statements run in one transaction and write no rows.
    """
    name = view.advised_heartbeat_table
    # The settings that make heartbeats bypass transformations: empty if not needed, None if not possible.
    bypass = heartbeat_bypass(live.config, name)
    if bypass is None and live.on_standby:
        return ON_STANDBY
    if bypass is None:
        return NextStep(
            "to advance the slot, update a row in a captured table every few minutes. Enabling heartbeats "
            "could make the task fail, because outboxctl could not verify that the connector's "
            "transformations and converters accept heartbeat records. Before you enable heartbeats, make "
            "sure that the converters can write a Struct. Also add predicates so that the transformations "
            f"skip topic __debezium-heartbeat.<topic.prefix> and the topic of table {name}"
        )

    user = quoted(view.get("database.user") or "debezium")
    query, privileges = _HEARTBEAT_QUERY.format(name), "SELECT, INSERT, UPDATE"
    if "update" not in live.operations:  # the publication would send only the first heartbeat
        query, privileges = _INSERTING_HEARTBEAT_QUERY.format(name), "SELECT, INSERT, DELETE"

    existing = next((table for table in live.tables if table.name == name), None)
    alter = f"ALTER PUBLICATION {quoted(live.publication or '')}"
    statements = [] if existing else [f"CREATE TABLE {name} (id int PRIMARY KEY, at timestamptz NOT NULL)"]
    if view.get("publication.autocreate.mode") == "filtered":
        # At its start, Debezium 2.7 sets the publication's tables, and fails unless it owns each of them.
        statements.append(f"ALTER TABLE {name} OWNER TO {user}")
    else:
        statements.append(f"GRANT {privileges} ON {name} TO {user}")
    if live.publication_exists and not live.all_tables and not (existing and existing.published):
        statements.append(f"{alter} ADD TABLE {name}")
    elif live.defined_as and name in live.defined_as.excluded:
        statements.append(live.defined_as.ending_exclusion(live.publication or "", [name]))
    if existing:  # a table that the step creates has a key
        statements.append(write_check([name]))

    return NextStep(_advice(live, name, query, bypass), (psql(with_one_lock(*statements), writes=True),))


def _advice(live: CapturedTables, table: str, query: str, bypass: Mapping[str, str]) -> str:
    """Return what the user must do after creating the heartbeat table.

    `bypass` is the result of `heartbeat_bypass`.
    """
    view = View(live.config)
    settings = ['heartbeat.interval.ms="10000"', f'{HEARTBEAT_QUERY}="{query}"']
    if live.on_standby:
        settings = ['heartbeat.interval.ms="0"'] if view.heartbeats and view.get(HEARTBEAT_QUERY) else []
    listed = view.get("table.include.list")
    if listed and not passes_filters({"table.include.list": listed}, table):
        settings.append(f'table.include.list="{listed},{table}"')
    settings += [f'{key}="{value}"' for key, value in bypass.items()]

    actions = [f"set {' and '.join(settings)}"] if settings else []
    topics = "The heartbeat table's topic and topic __debezium-heartbeat.<topic.prefix>"
    if live.on_standby:
        actions.append(f"schedule this statement on the primary, once a minute: {query}")
        topics = "The heartbeat table's topic"

    why = "The predicate makes heartbeats bypass transformations that could fail on them. " if bypass else ""
    return (
        f"once the command has succeeded, {'. Then '.join(actions)}. {why}{topics} must exist or be created "
        "automatically. The command gives the connector's configured role, "
        f"{quoted(view.get('database.user') or 'debezium')}, privileges on the heartbeat table only"
    )
