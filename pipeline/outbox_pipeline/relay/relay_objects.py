"""Plan and create the database and broker objects that the relay needs.

The number of stripes is fixed at setup, because it is built into the outbox index through which workers find
each stripe's rows. Workers therefore read that number from the database, not from the command line.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final, LiteralString

import psycopg
from psycopg import sql
from psycopg.rows import dict_row

from outbox_connectors.definition import Definition, TableName
from outbox_connectors.errors import Failed, Refused
from outbox_connectors.shared.text.formatting import OnProgress
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline import sql as statements
from outbox_pipeline.connect import registration
from outbox_pipeline.destinations import destination_of
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.provision import indexes, tables
from outbox_pipeline.provision.pipeline import (
    apply_steps,
    build_index,
    execute_sql,
    index_step,
    monitoring_steps,
    state_table_steps,
    table_steps,
)
from outbox_pipeline.relay import history_columns
from outbox_pipeline.relay.settings import DEFAULT_STRIPES
from outbox_pipeline.relay.worker_session import identifiers, index_key
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.plan import (
    FieldChange,
    ObjectPlan,
    Plan,
    ProvisioningStep,
    State,
    blocked,
    text_of,
)
from outbox_pipeline.servers.postgres import (
    catalog,
    live_table,
    outbox_shape,
    position_column,
    row_format,
    wide_publications,
)
from outbox_pipeline.servers.postgres.outbox_shape import OutboxShape
from outbox_pipeline.servers.postgres.row_format import RowFormat
from outbox_pipeline.servers.state import publisher
from outbox_pipeline.servers.state.relay_names import RelayNames, relay_names

KIND = "relay"
_HISTORY_DDL: Final = (
    "relay_create_history",
    "relay_create_history_default",
    "relay_create_history_identity",
)


@dataclass(frozen=True, slots=True)
class SetUpOptions:
    """The options for setting up the relay."""

    stripes: int
    notify: bool = True  # create a trigger that notifies the workers; without it they poll
    add_partitions: bool = False  # to existing event topics; no worker may run meanwhile


@dataclass(frozen=True, slots=True)
class RelayObjects:
    """Which of the relay's database objects exist."""

    settings: bool
    batch: bool
    dead_letter: bool
    history: bool
    notify: bool
    stripe_of: str | None  # the expression in the index, as the server prints it
    index_valid: bool
    wakes: bool
    history_name_used: bool


def read(conn: Connection, names: RelayNames) -> RelayObjects:
    """Check which of the relay's database objects exist, using one catalog query."""
    wanted = {
        field: names.qualified(getattr(names, field)).as_string(conn)
        for field in ("settings", "batch", "dead_letter", "history", "index")
    }
    wanted["notify"] = f"{names.qualified(names.notify).as_string(conn)}()"
    wanted["table"] = names.qualified(names.outbox).as_string(conn)

    with conn.cursor(row_factory=dict_row) as cursor:
        row = cursor.execute(statements.get("relay_read_objects"), wanted).fetchone()
    return RelayObjects(**(row or {}))


def read_current_options(conn: Connection, definition: Definition) -> SetUpOptions:
    """Return the relay's current setup options, or the defaults if it has not been set up."""
    names = relay_names(definition)
    stored = publisher.read_relay_settings(conn, names)
    return (
        SetUpOptions(stored[1], notify=read(conn, names).notify) if stored else SetUpOptions(DEFAULT_STRIPES)
    )


def plan(conn: Connection, definition: Definition, options: SetUpOptions) -> Plan:
    """Compare the objects that the relay needs with the existing ones. Changes nothing.

    Raises Unreachable if a server is unavailable.
    """
    objects = tuple(step.plan() for step in _steps(Pipeline(conn, definition), options))
    if not definition.has_kafka:
        return Plan(objects)
    if options.add_partitions:
        return Plan(objects, outboxctl("apply --add-partitions"))
    # With Kafka, `apply` would create a connector if the relay has never run.
    return Plan(
        objects, outboxctl("relay --init") if options.notify else outboxctl("relay --init --no-notify")
    )


def init(conn: Connection, definition: Definition, options: SetUpOptions, *, on_progress: OnProgress) -> Plan:
    """Create the relay's missing objects with `apply_steps`, and return the executed plan. Idempotent."""
    pipeline = Pipeline(conn, definition, on_progress)
    return apply_steps(pipeline, tuple(_steps(pipeline, options)))


def may_add_history(conn: Connection, definition: Definition) -> bool:
    """Return whether a required history table is missing and can be created by this role.

    The role must own the relay's settings table, and have CREATE on the schema.
    """
    names = relay_names(definition)
    if not definition.keeps_history or read(conn, names).history:
        return False

    settings = live_table.read(conn, TableName(names.schema, names.settings))
    rights = catalog.read_rights(conn, names.schema)
    return settings is not None and settings.owner == rights.role and rights.create_in_schema


def add_history(pipeline: Pipeline) -> None:
    """Create the history table with its indexes and grants, unless it exists. The relay must be set up.

    Holds the pipeline's lock, and blocks no writer. Raises Refused or Failed if the table cannot be created.
    """
    conn, definition = pipeline.conn, pipeline.definition
    names, outbox = relay_names(definition), definition.outbox
    if read(conn, names).history:
        return

    def plan_history() -> ObjectPlan:
        wide_publications.refuse_new_tables(conn, outbox.table, "history")
        return _plan_history(read(conn, names), names, row_format.read(conn, definition))

    name = f"{names.schema}.{names.history}"
    table = ProvisioningStep(KIND, name, plan_history, partial(execute_sql, pipeline))
    of_indexes = [index_step(pipeline, wanted) for wanted in indexes.history_indexes(outbox)]
    apply_steps(pipeline, [table, *of_indexes, *monitoring_steps(pipeline)])


def _steps(pipeline: Pipeline, options: SetUpOptions) -> Iterator[ProvisioningStep]:
    conn, definition = pipeline.conn, pipeline.definition
    outbox, names = definition.outbox, relay_names(definition)

    def plan_relay_objects() -> ObjectPlan:
        tables.refuse_referenced(conn, outbox.table)
        wide_publications.refuse_new_tables(
            conn, outbox.table, "relay", "history" if definition.keeps_history else "publisher"
        )

        shape = outbox_shape.read_planned(conn, outbox)
        if not definition.ownership.our_table:
            check_adopted(conn, definition, shape)

        rows = RowFormat(definition, shape)
        return plan_objects(
            read(conn, names), publisher.read_relay_settings(conn, names), names, rows, options
        )

    def plan_index() -> ObjectPlan:
        rows = RowFormat(definition, outbox_shape.read_planned(conn, outbox))
        return indexes.plan(indexes.read(conn, outbox.table, names.index), index_key(rows, options.stripes))

    yield from table_steps(pipeline)
    execute = partial(execute_sql, pipeline)
    yield ProvisioningStep(KIND, f"{names.schema}.{names.settings}", plan_relay_objects, execute)
    yield _columns_step(pipeline)
    build = partial(build_index, pipeline)
    yield ProvisioningStep(indexes.KIND, f"{names.schema}.{names.index}", plan_index, build)
    for wanted in indexes.history_indexes(outbox) if definition.keeps_history else ():
        yield index_step(pipeline, wanted)
    yield from monitoring_steps(pipeline, relayed=True)
    yield from state_table_steps(pipeline)
    yield from destination_of(definition).steps(
        options.stripes,
        add_partitions=options.add_partitions,
        has_publisher=publisher.read_current(conn, definition) is not None,
    )


def _columns_step(pipeline: Pipeline) -> ProvisioningStep:
    conn, definition = pipeline.conn, pipeline.definition

    def plan_columns() -> ObjectPlan:
        shape = outbox_shape.read_planned(conn, definition.outbox)
        found = list(history_columns.read_changes(conn, definition, shape))
        if not found:
            return ObjectPlan(KIND, "column layout", State.PRESENT)

        # As everywhere else, a time without a zone is interpreted as UTC.
        ddl = (sql.SQL("SET LOCAL TimeZone = 'UTC'").format(), *(column.statement for column in found))
        changes = tuple(column.change for column in found)
        return ObjectPlan(
            KIND, "column layout", State.DIFFERENT, changes=changes, statement=text_of(ddl), sql=ddl
        )

    def change_columns(planned: ObjectPlan) -> None:
        try:
            execute_sql(pipeline, planned)
        except (psycopg.DataError, psycopg.IntegrityError) as error:
            raise Failed(
                f"old rows cannot be converted to the outbox's new type: {error.diag.message_primary}",
                where=", ".join(change.field for change in planned.changes),
                remedy="convert them as your migration did for the outbox, then run this command again",
            ) from error

    return ProvisioningStep(KIND, "column layout", plan_columns, change_columns)


def check_adopted(conn: Connection, definition: Definition, shape: OutboxShape) -> None:
    """Raise Refused if an adopted outbox table (one not created by `apply`) is unsuitable for the relay."""
    registration.refuse_other_form(definition, None)
    row_format.read(conn, definition)
    position_column.require(conn, shape, "the relay")
    live = live_table.read(conn, shape.table)
    if live is not None and shape.columns["id"] not in live.unique_columns:
        raise Refused(
            f"the relay removes published rows by id, and column {shape.columns['id']} may not be unique",
            where=f"table {shape.table}",
            remedy="make the column NOT NULL and give it a unique index",
        )


def plan_objects(
    live: RelayObjects,
    settings: tuple[str, int] | None,
    names: RelayNames,
    rows: RowFormat,
    options: SetUpOptions,
) -> ObjectPlan:
    """Plan the creation of the relay tables and trigger that `options` requires. Pure."""
    name = f"{names.schema}.{names.settings}"
    if settings is not None and settings != (names.pipeline, options.stripes):
        return _other_settings(name, settings, names, options)
    # The index hashes each aggregate modulo the number of stripes, so it is useless for another number.
    if live.stripe_of is not None and not _bare(live.stripe_of).endswith(f"&2147483647%{options.stripes}"):
        return blocked(
            KIND,
            name,
            f"index {names.index} was not created for {options.stripes} stripes",
            f"stop the relay, DROP INDEX {names.schema}.{names.index}, and run relay --init again",
        )

    history = _plan_history(live, names, rows) if rows.definition.keeps_history else None
    if history and history.state is State.BLOCKED:
        return history

    values = {
        **identifiers(names, rows, options.stripes),
        "channel": sql.Literal(names.channel),
        "publisher": names.qualified(names.publisher),
    }
    missing = [
        (what, outbox_shape.without_parameters(statements.compose(statement, **values)))
        for what, statement in _missing(live, settings, rows.shape, options)
    ]
    missing += [("history", statement) for statement in history.sql] if history else []
    if not missing:
        return ObjectPlan(KIND, name, State.PRESENT)

    found = tuple(statement for _, statement in missing)
    changes = tuple(FieldChange(what, "missing", "present") for what in dict(missing))
    return ObjectPlan(KIND, name, State.MISSING, changes=changes, statement=text_of(found), sql=found)


def _missing(
    live: RelayObjects, settings: tuple[str, int] | None, shape: OutboxShape, options: SetUpOptions
) -> Iterator[tuple[str, LiteralString]]:
    dead_letter = shape.variant("relay_create_dead_letter")
    wanted: tuple[tuple[bool, str, tuple[LiteralString, ...]], ...] = (
        # The relay's own role may have no right to create the publisher's table when it first writes to it.
        (live.settings, "table of settings", ("publisher_create_table", "relay_create_settings")),
        (settings is not None, "settings", ("relay_write_settings",)),
        (live.batch, "table of batches", ("relay_create_batch", "relay_write_database")),
        (live.dead_letter, "dead letters", (dead_letter, "relay_create_blocking_index")),
        (live.notify or not options.notify, "wake-up function", ("relay_create_notify_function",)),
        (live.wakes or not options.notify, "wake-up trigger", ("relay_create_notify_trigger",)),
    )

    for there, what, names in wanted:
        if not there:
            yield from ((what, name) for name in names)


def _plan_history(live: RelayObjects, names: RelayNames, rows: RowFormat) -> ObjectPlan:
    name = f"{names.schema}.{names.history}"
    if live.history:
        return ObjectPlan(KIND, name, State.PRESENT)
    if live.history_name_used:
        why = "another table already has the name that the relay needs for its history table"
        return blocked(KIND, name, why, "rename that table")

    places = identifiers(names, rows, DEFAULT_STRIPES)  # the table does not depend on the stripes
    ddl = tuple(
        outbox_shape.without_parameters(statements.compose(statement, **places)) for statement in _HISTORY_DDL
    )
    return ObjectPlan(KIND, name, State.MISSING, statement=text_of(ddl), sql=ddl)


def _other_settings(
    name: str, settings: tuple[str, int], names: RelayNames, options: SetUpOptions
) -> ObjectPlan:
    pipeline, stripes = settings
    if pipeline != names.pipeline:
        return blocked(
            KIND,
            name,
            f"the relay of pipeline {pipeline} publishes outbox {names.schema}.{names.outbox}",
            "use a separate outbox for this pipeline or, if you renamed the pipeline, restore its name",
        )

    return blocked(
        KIND,
        name,
        f"is set up with {stripes} stripes, not {options.stripes}",
        "omit --stripes: changing the number would let two workers publish the same aggregate",
    )


def _bare(expression: str) -> str:
    return "".join(char for char in expression.lower().replace("::text", "") if char not in " ()")
