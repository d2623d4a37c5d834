"""Generate the migration SQL for an outbox without a server, and list the names of all our tables.

The script is a single statement that creates only the missing objects, so it can also be used for upgrades.
It contains no hard-coded dates. If there is nothing to do, it needs no privileges and takes no lock that
blocks writers. It creates the tables with the same statements as `outboxctl apply`.
`outbox_consumers.inbox_script` does the same for an inbox.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from psycopg import sql

from outbox_connectors.definition import Definition, Outbox, RowPolicy
from outbox_connectors.shared.postgres.migration_script import (
    change_when,
    name_literal,
    script,
    when,
    when_missing,
)
from outbox_consumers import sql as inbox_statements
from outbox_consumers.migration import inbox_steps
from outbox_pipeline import sql as statements
from outbox_pipeline.provision import dotted_types, header_columns, indexes, tables
from outbox_pipeline.servers.plan import text_of
from outbox_pipeline.servers.postgres import auxiliary_tables, delete_trigger


def outbox_script(definition: Definition) -> str:
    """Return the script for the outbox and its auxiliary tables. An adopted outbox must exist already."""
    outbox = definition.outbox
    table, namespace = tables.identifier(outbox.table), sql.Identifier(outbox.table.schema)
    create_schema = statements.compose("create_schema", schema=namespace)
    parts = [when(f"to_regnamespace({name_literal(namespace)}) IS NULL", text_of([create_schema]))]
    if definition.ownership.our_table:
        indexed = (one for index in indexes.outbox_indexes(outbox) for one in index.on_new_table())
        created = (*tables.ddl(outbox, None), *dotted_types.first_check(definition), *indexed)
        parts.append(when_missing(table, text_of(created)))
        parts += _header_column_changes(outbox)
    parts += _delete_trigger_changes(outbox)
    for suffix in auxiliary_tables.CREATED:
        name = tables.identifier(auxiliary_tables.name(outbox.table, suffix))
        parts.append(when_missing(name, text_of(auxiliary_tables.ddl(outbox.table, suffix))))
    for suffix in auxiliary_tables.CREATE_STATEMENTS:
        parts += (column.migration for column in auxiliary_tables.added_columns(outbox.table, suffix))
    return script(table, parts)


def table_names(definition: Definition | None, inbox: str | None) -> Iterator[sql.Identifier]:
    """Yield the tables that the scripts create, excluding partitions and webhook tables."""
    if definition is not None:
        outbox = definition.outbox.table
        names = (auxiliary_tables.name(outbox, suffix) for suffix in auxiliary_tables.CREATED)
        yield from map(tables.identifier, (outbox, *names))
    if inbox is not None:
        steps = inbox_steps(inbox, webhooks=False)
        yield from (inbox_statements.table(step.name) for step in steps if step.kind == "table")


def outbox_names(table: str) -> re.Pattern[str]:
    """Return a pattern that matches the name of an outbox and of all its related tables."""
    suffixes = "|".join((*auxiliary_tables.SUFFIXES, "legacy", r"(history_)?\d{8}"))
    return re.compile(f"{re.escape(table)}(_({suffixes}))?")


def inbox_names(table: str) -> re.Pattern[str]:
    """Return a pattern that matches the name of an inbox and of all its related tables."""
    names = (re.escape(step.name) for step in inbox_steps(table, webhooks=True))
    return re.compile("|".join((*names, rf"{re.escape(table)}_(default|p\d{{8}})")))


def _header_column_changes(outbox: Outbox) -> Iterator[str]:
    table = name_literal(tables.identifier(outbox.table))
    for column in (*header_columns.STANDARD, *header_columns.declared(outbox)):
        if column in header_columns.STANDARD:
            changes = [header_columns.set_default(outbox.table, column)]
        else:
            changes = header_columns.add(outbox.table, column)
        with_default = f"attrelid = to_regclass({table}) AND attname = {sql.quote(column.name)} AND atthasdef"
        yield _change_when(f"NOT EXISTS (SELECT FROM pg_attribute WHERE {with_default})", changes)


def _delete_trigger_changes(outbox: Outbox) -> Iterator[str]:
    table = f"to_regclass({name_literal(tables.identifier(outbox.table))})"
    trigger = f"SELECT FROM pg_trigger WHERE tgrelid = {table} AND tgname = '{delete_trigger.NAME}'"
    enabled = f"EXISTS ({trigger} AND tgenabled IN ('O', 'A'))"
    if outbox.rows is RowPolicy.KEPT:
        yield _change_when(f"NOT EXISTS ({trigger})", delete_trigger.ddl(outbox.table))
        yield _change_when(f"NOT {enabled}", [delete_trigger.statement("enable_row_trigger", outbox.table)])
    else:
        yield _change_when(enabled, [delete_trigger.statement("delete_trigger_disable", outbox.table)])


def _change_when(condition: str, changes: Sequence[sql.Composed]) -> str:
    return change_when(condition, text_of(changes))
