"""Predict what Debezium does to a connector's publication when its task starts. Performs no I/O.

| publication.autocreate.mode | the publication is missing          | it exists                            |
|-----------------------------|-------------------------------------|--------------------------------------|
| all_tables (the default)    | creates it FOR ALL TABLES           | uses it as it is                     |
| filtered                    | creates it for the captured tables  | sets its tables to the captured ones |
| no_tables                   | creates it without a table          | uses it as it is                     |
| disabled                    | fails                               | uses it as it is                     |

The source is PostgresReplicationConnection of Debezium 3.0 to 3.8. The predictions are compared with real
tasks in tests/integration/connect/test_database_checks.py.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from outbox_connectors.connector.config_view import View, matches, passes_filters, unevaluated_filter
from outbox_connectors.connector.versions import COMPARES_PUBLICATION, OMITS_SKIPPED_OPERATIONS, has_property
from outbox_connectors.shared.text.quantities import some_of
from outbox_pipeline.database_checks.replica_identities import with_identity
from outbox_pipeline.servers.postgres.captured_tables import (
    OF_POSTGIS,
    CapturedTables,
    PublishingRights,
    SourceTable,
)

_VIA_ROOT: Final = "publish.via.partition.root"
_OPERATIONS: Final = {"c": "insert", "u": "update", "d": "delete", "t": "truncate"}


def listed_tables(live: CapturedTables) -> list[SourceTable]:
    """Return the tables that Debezium includes in a filtered publication, including its signal table."""
    signal_table = View(live.config).get("signal.data.collection")
    return [
        table
        for table in (*live.tables, *live.unlogged)
        if table.name == signal_table
        or (passes_filters(live.config, table.name) and not table.name.endswith(OF_POSTGIS))
    ]


def with_descendants(live: CapturedTables, tables: Sequence[SourceTable]) -> list[SourceTable]:
    """Return the tables that `FOR TABLE` publishes: `tables`, plus their partitions and child tables."""
    everything = (*live.tables, *live.unlogged)
    oids = {table.oid for table in tables}
    while children := {table.oid for table in everything if table.parent in oids} - oids:
        oids |= children
    return [table for table in everything if table.oid in oids]


def changes_publication(live: CapturedTables, view: View) -> bool:
    """Return whether the task tries to create or to alter its publication."""
    if not live.publication_exists:
        return view.autocreate_mode != "disabled"
    if view.autocreate_mode != "filtered":
        return False
    if live.all_tables or view.older_than(COMPARES_PUBLICATION):
        return True

    # Debezium compares with pg_publication_tables, which has either a partitioned table or its partitions.
    published = [table for table in live.tables if table.published]
    if live.via_root:
        partitioned = {table.oid for table in published if not table.holds_rows}
        shown = {table.oid for table in published if table.parent not in partitioned}
    else:
        shown = {table.oid for table in published if table.holds_rows}
    listed = {table.oid for table in listed_tables(live)}
    return bool(listed) and listed != shown


def obstacle(live: CapturedTables, view: View, rights: PublishingRights | None) -> str:
    """Return why the task's attempt to create or alter its publication would fail, or "" if it would succeed.

    If `rights` is None, the role is assumed to have all required privileges.
    """
    if not re.fullmatch(r"[^\W\d][\w$]*", live.publication or ""):
        return "its name requires quotes and Debezium does not add them"
    if view.autocreate_mode == "filtered" and (reason := _obstacle_to_filtering(live, view)):
        return reason
    return _missing_right(live, view, rights) if rights else ""


def _obstacle_to_filtering(live: CapturedTables, view: View) -> str:
    if live.all_tables:
        return "a publication FOR ALL TABLES cannot be filtered"

    tables = with_descendants(live, listed_tables(live))
    if not tables:
        return "no table matches the connector's filters"
    if unlogged := [table.name for table in tables if not table.logged]:
        return f"unlogged tables ({some_of(unlogged)}) cannot be published"
    if live.publication_exists and _omitted_operations(view):
        return "skipped.operations makes Debezium send an invalid ALTER PUBLICATION"
    return ""


def _missing_right(live: CapturedTables, view: View, rights: PublishingRights) -> str:
    role = f"role {view.get('database.user')}"
    if view.autocreate_mode == "all_tables":
        return "" if rights.may_publish_all else f"FOR ALL TABLES requires a superuser and {role} is not one"
    if live.publication_exists and not rights.owns_publication:
        return f"{role} does not own the publication"
    if not live.publication_exists and not rights.may_create:
        return f"{role} lacks CREATE privilege on the database"

    owned = set(rights.owned_tables)
    tables = listed_tables(live) if view.autocreate_mode == "filtered" else []
    of_others = [table.name for table in tables if table.oid not in owned]
    return f"{role} does not own {some_of(of_others)}" if of_others else ""


def with_changed_publication(live: CapturedTables, view: View) -> CapturedTables:
    """Predict the state of the tables after the task has created or altered its publication."""
    mode = view.autocreate_mode
    members = {"all_tables": live.tables, "filtered": listed_tables(live)}.get(mode, ())
    published = {table.oid for table in with_descendants(live, members)}
    tables = tuple(replace(table, published=table.oid in published) for table in live.tables)
    if live.publication_exists:
        # SET TABLE also removes the column lists and row filters.
        rules = tuple(
            replace(rules, column_lists={}, filter_columns={}) if rules.name == live.publication else rules
            for rules in live.rules
        )
        return replace(live, tables=tables, rules=rules)

    operations = tuple(name for name in _OPERATIONS.values() if name not in _omitted_operations(view))
    return replace(
        live,
        tables=tables,
        publication_exists=True,
        all_tables=mode == "all_tables",
        via_root=asks_for_root(view),
        operations=operations,
        sends_inserts="insert" in operations,
        sends_old_rows="update" in operations or "delete" in operations,
    )


def possible_changes(
    live: CapturedTables, view: View, rights: PublishingRights | None
) -> Iterator[CapturedTables]:
    """Yield each state that the tables could be in after the task has changed its publication.

    There can be several, because the configuration may contain references that only the worker resolves.
    """
    if "publication.name" in view.references:
        live = replace(live, publication="missing")

    modes = [view.autocreate_mode] if view.autocreate_mode else ["all_tables", "filtered"]
    for mode in modes:
        resolved = replace(view, config={**view.config, "publication.autocreate.mode": mode})
        if mode == "filtered" and unevaluated_filter(view.config):
            continue
        if changes_publication(live, resolved) and not obstacle(live, resolved, rights):
            yield with_autoset_identities(with_changed_publication(live, resolved), rights)


def asks_for_root(view: View) -> bool:
    """Return whether Debezium would create its publication with publish_via_partition_root."""
    return view.true(_VIA_ROOT) and has_property(view.debezium, _VIA_ROOT)


def _omitted_operations(view: View) -> set[str]:
    if view.older_than(OMITS_SKIPPED_OPERATIONS):
        return set()
    return {_OPERATIONS[letter] for letter in view.names("skipped.operations") if letter in _OPERATIONS}


def with_autoset_identities(live: CapturedTables, rights: PublishingRights | None) -> CapturedTables:
    """Predict the state of the tables after the task has applied `replica.identity.autoset.values`.

    Debezium changes only the tables that it captures. If its role does not own a table, Debezium only logs a
    message.
    """
    entries = [entry.rpartition(":") for entry in View(live.config).names("replica.identity.autoset.values")]
    if not entries:
        return live

    changeable = {table.oid for table in listed_tables(live)}
    if rights is not None:
        changeable &= set(rights.owned_tables)

    def changed(table: SourceTable) -> SourceTable:
        for pattern, _, setting in entries:
            if matches(f"(?i){pattern}", table.name):
                return with_identity(table, setting.strip().upper())
        return table

    tables = (changed(table) if table.oid in changeable else table for table in live.tables)
    return replace(live, tables=tuple(tables))
