"""Report tables whose records get a wrong key. Performs no I/O.

If Debezium has no value for a key column, it sends null, or 0 or "" for a NOT NULL column. It reports no
error, and the number of records is correct (measured on 3.7.1.Final).
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from outbox_connectors.connector.config_view import View, passes_filters, understands_filters
from outbox_connectors.connector.table_topics import DELETE
from outbox_connectors.findings import Finding, FindingKind, NextStep, Severity
from outbox_connectors.shared.text.quantities import some_of
from outbox_pipeline.database_checks import replica_identities
from outbox_pipeline.servers.postgres.captured_tables import CapturedTables, SourceTable

CODE: Final = "wrong_key"


def findings(live: CapturedTables) -> Iterator[Finding]:
    """Yield warnings about key columns that a column filter or the replica identity leaves out."""
    view = View(live.config)
    # The Event Router takes the key from another column, and an outbox sends no deletes.
    if view.routers or not understands_filters(live.config) or "message.key.columns" in view.references:
        return

    signal_table = view.get("signal.data.collection")
    tables = [table for table in live.captured if table.name != signal_table]
    tables = [table for table in tables if not view.is_heartbeat_table(table.name)]
    yield from _filtered_keys(live, view, tables)
    if "delete" in live.operations and DELETE not in view.names("skipped.operations"):
        yield from _keys_of_deletes(live, view, tables)


def _filtered_keys(live: CapturedTables, view: View, tables: list[SourceTable]) -> Iterator[Finding]:
    """Report the key columns that a column filter removes. A snapshot does not select such columns."""
    kind = "include" if view.get("column.include.list") else "exclude"
    # Column lists are matched in the same way as table lists.
    column_filter = {f"table.{kind}.list": view.get(f"column.{kind}.list")}
    is_harmless = kind == "exclude" and not view.takes_snapshot(has_offset=False)
    if is_harmless or not view.get(f"column.{kind}.list") or not understands_filters(column_filter):
        return

    keys = (f"{_sent_as(live, table)}.{column}" for table in tables for column in _key(live, view, table))
    removed = [column for column in dict.fromkeys(keys) if not passes_filters(column_filter, column)]
    if not removed:
        return

    cause = f"column.{kind}.list removes key column {some_of(removed)}, so snapshot rows get a wrong key"
    advice, exception = "remove the key columns from column.exclude.list", ""
    if kind == "include":
        exception = "If the list has no column of a table at all, that table's rows arrive empty instead"
        advice = "add the key columns, and all other columns that consumers need, to column.include.list"
    step = NextStep(f"{advice}. If records were sent already, take a new snapshot")
    yield Finding(
        cause,
        step,
        explanation=(exception,),
        code=CODE,
        severity=Severity.WARNING,
        kind=FindingKind.LOSES_EVENTS,
    )


def _keys_of_deletes(live: CapturedTables, view: View, tables: list[SourceTable]) -> Iterator[Finding]:
    """Report the tables with a key column outside the replica identity. A delete lacks its value."""
    affected = [
        table
        for table in tables
        if table.identity_columns
        if not {*map(str.lower, _key(live, view, table))} <= {*map(str.lower, table.identity_columns)}
    ]
    if not affected:
        return

    advice = "set message.key.columns to the columns of the replica identity. This changes the records' keys"
    demands = replica_identities.demands(live)
    with_full = (replica_identities.with_identity(table, replica_identities.FULL) for table in affected)
    if all(replica_identities.is_accepted(table, demands[table.oid]) for table in with_full):
        advice = "set REPLICA IDENTITY FULL on each table. Updates and deletes will then write more WAL"
    yield Finding(
        f"deletes from {some_of([table.name for table in affected])} arrive with a wrong key, because the "
        "replica identity lacks a key column",
        NextStep(advice),
        explanation=("Consumers that rely on the key do not remove the deleted row",),
        code=CODE,
        severity=Severity.WARNING,
        kind=FindingKind.LOSES_EVENTS,
        is_precaution=not any(table.was_deleted_from for table in affected),
    )


def _key(live: CapturedTables, view: View, table: SourceTable) -> list[str]:
    """Return the columns of a table's record key, except those that message.key.columns gives as patterns."""
    custom = []
    for entry in view.get("message.key.columns").split(";"):
        pattern, _, columns = entry.rpartition(":")
        if pattern.strip() and passes_filters({"table.include.list": pattern}, _sent_as(live, table)):
            custom += [column.strip() for column in columns.split(",")]
    return [column for column in custom if re.fullmatch(r"\w+", column)] if custom else [*table.primary_key]


def _sent_as(live: CapturedTables, table: SourceTable) -> str:
    return table.root if live.via_root else table.name
