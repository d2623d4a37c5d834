"""Generate the SQL for a migration that creates the inbox tables, without connecting to a database."""

from __future__ import annotations

from outbox_connectors.shared.postgres.migration_script import script, when, when_missing
from outbox_consumers import sql
from outbox_consumers.inbox import job_tables, schema
from outbox_consumers.inbox.claims import DEFAULT_TABLE


def inbox_script(table: str = DEFAULT_TABLE, *, webhooks: bool = False) -> str:
    """Return the SQL that creates the tables of Consumer and DurableInbox, and optionally of Webhooks.

    The script is a single statement that creates only what is missing, so you can run it repeatedly and use
    it for upgrades. If there is nothing to do, it needs no privileges and takes no locks that block writers.
    Tables owned by another role are not changed.

    A new inbox is a plain table. An existing inbox keeps its daily partitions, if it has any. The script does
    not add the index of discarded ids to a large existing inbox. Run `outboxctl inbox init` to build that
    index without blocking claims.
    """
    steps = inbox_steps(table, webhooks=webhooks)
    parts = [column.migration for _, column in schema.added_columns(steps)]
    parts += [_guarded(table, step) for step in steps]
    return script(sql.table(table), parts)


def inbox_steps(table: str, *, webhooks: bool) -> tuple[schema.Step, ...]:
    """Return the steps of `inbox_script`."""
    steps = schema.steps(table) + job_tables.steps(table)
    if not webhooks:
        return steps
    from outbox_consumers.webhooks import webhook_tables  # other applications never load that package

    return steps + webhook_tables.steps(table)


def _guarded(table: str, step: schema.Step) -> str:
    statement = f"{step.statement.strip()};"
    if step.kind in schema.RELATIONS:
        return when_missing(schema.relation(table, step), statement)
    if step.kind == "function":
        return when(job_tables.function_is_outdated(table), statement)
    return statement
