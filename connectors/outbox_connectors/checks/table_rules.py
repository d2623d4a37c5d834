"""Check that the live outbox table is compatible with the connector that reads it."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from outbox_connectors.checks.finding_kinds import C, mistake
from outbox_connectors.connector.config_view import CapturedTable, View, passes_filters
from outbox_connectors.connector.record_format import COLUMN_OPTIONS
from outbox_connectors.connector.versions import FIXES_COPY_PAGES
from outbox_connectors.findings import Finding, Severity
from outbox_connectors.record import COLUMNS, Place

_LAST_DIGIT: Final = re.compile(r"(?<=\d)\d$")  # of a number such as a year or a date
_SPELLINGS: Final = {"timestamptz": "timestamp with time zone", "int": "integer", "int4": "integer"}


def _missing_columns(_: View, table: CapturedTable) -> Iterator[Finding]:
    for column in COLUMNS:
        if column.place is not Place.NOWHERE and table.column(column.name) is None:
            cause = f"column {column.name} is missing, so the router fails on the first row"
            yield mistake("missing_column", C, cause, "run outboxctl plan", "EventRouter")


def _column_types(_: View, table: CapturedTable) -> Iterator[Finding]:
    for column in COLUMNS:
        live = table.column(column.name)
        if live is None or column.place is Place.NOWHERE:
            continue
        wanted = {_SPELLINGS.get(column.sql_type, column.sql_type)}
        if column.name == "payload":
            wanted |= {"bytea"}
        if _SPELLINGS.get(live.sql_type, live.sql_type) not in wanted:
            cause = f"column {live.name} is {live.sql_type}: consumers get its values in an unexpected format"
            remedy = f"make it {' or '.join(sorted(wanted))}"
            yield mistake("column_type", C, cause, remedy, "Debezium type mapping")


def _defaults(_: View, table: CapturedTable) -> Iterator[Finding]:
    for column in COLUMNS:
        live = table.column(column.name)
        if live is None or column.place is Place.NOWHERE or not (live.nullable and live.default):
            continue
        if live.default == column.default:
            continue
        cause = f"column {live.name} is nullable with a DEFAULT: Debezium sends the default instead of NULL"
        change = f"SET DEFAULT {column.default}" if column.default else "DROP DEFAULT"
        remedy = f"ALTER TABLE ... ALTER COLUMN {live.name} {change}"
        yield mistake("default_on_nullable", C, cause, remedy, "Struct.get in Kafka Connect")


def _nullable(_: View, table: CapturedTable) -> Iterator[Finding]:
    for column in COLUMNS:
        live = table.column(column.name)
        if live is not None and live.nullable and not column.nullable and column.place is not Place.NOWHERE:
            cause = f"column {live.name} may be NULL, and a row with NULL there cannot be delivered in order"
            remedy = f"ALTER TABLE ... ALTER COLUMN {live.name} SET NOT NULL"
            yield mistake("nullable_column", C, cause, remedy, "EventRouter")


def _row_trigger(view: View, table: CapturedTable) -> Iterator[Finding]:
    if table.has_row_trigger:
        return
    loses = view.older_than(FIXES_COPY_PAGES)
    severity = Severity.CRITICAL if loses else Severity.WARNING
    cause = "the outbox has no row trigger, so rows that COPY writes to the same page share one WAL position"
    cause += "; a restart in the middle of such a page loses its remaining rows" if loses else ""
    yield mistake("no_row_trigger", severity, cause, "run outboxctl apply", "Debezium dbz#1554")


def _partition_root(view: View, table: CapturedTable) -> Iterator[Finding]:
    if not table.partitioned or table.publishes_via_root:
        return
    if any(passes_filters(view.config, name) for name in table.partitions):
        # A name with the next number stands for a future partition, which a list of today's would miss.
        future = (
            _LAST_DIGIT.sub(lambda digit: str(int(digit[0]) + 1)[-1], partition)
            for partition in table.partitions
        )
        missed = [name for name in (*table.partitions, *future) if not passes_filters(view.config, name)]
        if not missed:
            return
        cause = f"the connector captures partitions by name, and would miss the events of {missed[0]}"
        remedy = "make table.include.list a pattern that matches every partition, also future ones"
    else:
        cause = (
            "rows are published under the names of the table's partitions, which the connector does not "
            "capture: no event arrives"
        )
        remedy = "ALTER PUBLICATION ... SET (publish_via_partition_root = true)"
    yield mistake("partition_root", C, cause, remedy, "PostgreSQL CREATE PUBLICATION")


def _configured_columns(view: View, table: CapturedTable) -> Iterator[Finding]:
    names = ", ".join(column.name for column in table.columns)
    for alias in view.routers:
        prefix = f"transforms.{alias}."
        wanted = {
            key: view.get(f"{prefix}{key}") or default
            for key, default in ROUTER_COLUMNS.items()
            if default or view.get(f"{prefix}{key}")
        }
        placed = view.names(f"{prefix}table.fields.additional.placement")
        if view.get(f"{prefix}table.field.additional.missing").lower() != "ignore":
            wanted |= {f"placement {entry}": entry.partition(":")[0] for entry in placed}
        for key, column in wanted.items():
            if table.column(column) is None:
                cause = f"{key} is {column}, but the table has no such column: the first row fails the task"
                remedy = f"find out which of its columns is meant: {names}"
                yield mistake("missing_column", C, cause, remedy, "EventRouter")


# Router options that name a column, with Debezium's defaults; those without a default count only when set.
ROUTER_COLUMNS: Final = {
    **dict(COLUMN_OPTIONS.values()),
    "table.field.event.timestamp": "",
    "table.field.event.schema.version": "",
}
FOREIGN_RULES: Final = (
    _configured_columns,
    _row_trigger,
    _partition_root,
)
RULES: Final = (
    _missing_columns,
    _column_types,
    _defaults,
    _nullable,
    _row_trigger,
    _partition_root,
)
