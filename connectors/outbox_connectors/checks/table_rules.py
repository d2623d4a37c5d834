"""Check that the live outbox table is compatible with the connector that reads it."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from outbox_connectors.checks.finding_kinds import C, mistake
from outbox_connectors.connector.config_view import CapturedTable, TableColumn, View, passes_filters
from outbox_connectors.connector.record_format import COLUMN_OPTIONS
from outbox_connectors.connector.table_topics import router_of
from outbox_connectors.connector.versions import DROPS_ERROR_ON_MISSING, FIXES_COPY_PAGES
from outbox_connectors.connector.wire_form import placements
from outbox_connectors.findings import Finding, Severity
from outbox_connectors.record import COLUMNS, Place
from outbox_connectors.shared.text.shell import outboxctl

_LAST_DIGIT: Final = re.compile(r"(?<=\d)\d$")  # of a number such as a year or a date
_TIMESTAMP: Final = "table.field.event.timestamp"
_PLACEMENT: Final = "table.fields.additional.placement"
# The built-in types that Debezium turns into a string, and those that it does not.
_STRINGS: Final = (
    "text",
    "character varying",
    "character",
    "uuid",
    "json",
    "jsonb",
    "timestamp with time zone",
)
_NO_STRINGS: Final = ("smallint", "integer", "bigint", "boolean", "date", "timestamp without time zone")
_SPELLINGS: Final = {"timestamptz": "timestamp with time zone", "int": "integer", "int4": "integer"}


def _column_types(_: View, table: CapturedTable) -> Iterator[Finding]:
    """Report standard columns that have the wrong type. Columns that are not in the record are ignored."""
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
            cause = f"column {live.name} may be NULL, and rows where it is NULL cannot be delivered in order"
            remedy = f"ALTER TABLE ... ALTER COLUMN {live.name} SET NOT NULL"
            yield mistake("nullable_column", C, cause, remedy, "EventRouter")


def _row_trigger(view: View, table: CapturedTable) -> Iterator[Finding]:
    if table.has_row_trigger:
        return
    loses = view.older_than(FIXES_COPY_PAGES)
    severity = Severity.CRITICAL if loses else Severity.WARNING
    cause = "the outbox has no row trigger, so rows that COPY writes to the same page share one WAL position"
    effect = "a restart in the middle of such a page loses its remaining rows" if loses else ""
    yield mistake(
        "no_row_trigger",
        severity,
        cause,
        f"run {outboxctl('apply')}",
        "Debezium dbz#1554",
        explanation=(effect,),
    )


def _partition_root(view: View, table: CapturedTable) -> Iterator[Finding]:
    """Report a partition that the connector would miss because rows are published under partition names."""
    if not table.partitioned or table.publishes_via_root:
        return

    if any(passes_filters(view.config, name) for name in table.partitions):
        # Simulate a future partition by incrementing the last digit. A fixed list of names would miss it.
        future = (
            _LAST_DIGIT.sub(lambda digit: str(int(digit[0]) + 1)[-1], partition)
            for partition in table.partitions
        )
        missed = [name for name in (*table.partitions, *future) if not passes_filters(view.config, name)]
        if not missed:
            return
        cause = f"the connector captures partitions by name, and would miss the events of {missed[0]}"
        remedy = "make table.include.list a pattern that matches every partition, including future ones"
    else:
        cause = (
            "rows are published under the names of the table's partitions, which the connector does not "
            "capture: no event arrives"
        )
        remedy = "ALTER PUBLICATION ... SET (publish_via_partition_root = true)"

    yield mistake("partition_root", C, cause, remedy, "PostgreSQL CREATE PUBLICATION")


def router_columns(view: View, table: CapturedTable) -> Iterator[Finding]:
    """Yield a finding for each column required by the Event Router that is missing or has the wrong type."""
    alias = router_of(view, table.name) if table.name else next(iter(view.routers), None)
    if alias is None:
        return

    where = f"table {table.name}" if table.name else "the table"
    for option, name, types in _needed_columns(view, alias):
        key, column = f"transforms.{alias}.{option}", table.column(name)
        if key in view.references:
            continue

        if column is None:
            cause = (
                f"the Event Router reads column {name} ({option}), but {where} has no such column: the "
                "first row fails the task"
            )
            advice = _other_column(key, name, table)
            yield mistake("missing_column", C, cause, advice, "EventRouter", assumes=(key,))
        elif types and _is_other_type(column, types) and not view.get("converters"):
            cause = (
                f"the Event Router needs column {name} ({option}) as {types[0]}, but in {where} it is "
                f"{column.sql_type}"
            )
            reason = "the first row fails the task"
            advice = f"set {key} to a column of type {types[0]}"
            if option == _TIMESTAMP:
                advice = f"remove {key}, or set it to a column of type {types[0]}"
            yield mistake("column_type", C, cause, advice, "EventRouter", assumes=(key,), reason=reason)


def _needed_columns(view: View, alias: str) -> Iterator[tuple[str, str, tuple[str, ...]]]:
    """Yield (option, column, allowed types) for each column that the router reads.

    An empty tuple of types allows any type.
    """
    for option, default in COLUMN_OPTIONS.values():
        yield option, view.option(alias, option) or default, _STRINGS if option == "route.by.field" else ()
    if name := view.option(alias, _TIMESTAMP):
        yield _TIMESTAMP, name, ("timestamp without time zone",)

    placed = list(placements(view, alias))
    version = view.option(alias, "table.field.event.schema.version")
    if version and any(place == "envelope" for _, place, _ in placed):  # only an envelope has a version
        yield "table.field.event.schema.version", version, ("integer",)

    has_old_option = view.debezium is None or view.debezium < DROPS_ERROR_ON_MISSING
    may_be_missing = view.option(alias, "table.field.additional.missing").lower() == "ignore" or (
        has_old_option and view.option(alias, "table.fields.additional.error.on.missing").lower() == "false"
    )
    if not may_be_missing:
        for name, place, _ in placed:
            yield _PLACEMENT, name, ("integer",) if place == "partition" else ()


def _is_other_type(column: TableColumn, types: tuple[str, ...]) -> bool:
    """Return whether the column's type is known to differ from all of `types`.

    The result is False for any type that this module does not know, such as an enum or an extension's type.
    """
    is_known = column.base_type in (*_STRINGS, *_NO_STRINGS) or column.base_type.endswith("[]")
    return is_known and column.base_type not in types


def _other_column(key: str, missing: str, table: CapturedTable) -> str:
    names = [column.name for column in table.columns]
    alike = [name for name in names if name.replace("_", "").lower() == missing.replace("_", "").lower()]
    if not alike:
        return f"add the column, or use one of these in {key}: {', '.join(names)}"
    if key.endswith(_PLACEMENT):
        return f"use {alike[0]} instead of {missing} in {key}"
    return f"set {key}={alike[0]}"


# For a custom record format, or a table without the standard columns, these replace RULES.
FOREIGN_RULES: Final = (
    router_columns,
    _row_trigger,
    _partition_root,
)
RULES: Final = (
    router_columns,
    _column_types,
    _defaults,
    _nullable,
    _row_trigger,
    _partition_root,
)
