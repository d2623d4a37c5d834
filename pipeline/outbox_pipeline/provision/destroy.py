"""Remove the objects listed in a pipeline's definition, in reverse dependency order.

Objects that serve another purpose are kept: a slot for a different plug-in or database, a publication that
includes other tables, and a role that other objects depend on.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

import psycopg
from psycopg import sql

from outbox_connectors.connector.ownership import heartbeat_topics
from outbox_connectors.connector.versions import CHANGES_OFFSETS
from outbox_connectors.definition import DESTINATIONS, Definition, TableName
from outbox_connectors.errors import OutboxError, Refused, Unreachable
from outbox_connectors.shared.postgres import table_locks
from outbox_connectors.shared.text.formatting import OnProgress
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline import sql as statements
from outbox_pipeline.destinations import destination_of
from outbox_pipeline.destinations.kafka import event_topics
from outbox_pipeline.live_pipeline import Pipeline, silent
from outbox_pipeline.provision import (
    auxiliary,
    debezium_connector,
    external_connector,
    monitoring,
    preflight,
    publications,
    roles,
    tables,
)
from outbox_pipeline.servers import Connection, postgres
from outbox_pipeline.servers.plan import HOLDS_EVENTS, Removal, RemovalStep, StillUsed, removal_of
from outbox_pipeline.servers.postgres import (
    catalog,
    delete_trigger,
    live_table,
    server_major,
    shard_layout,
    slots,
    wide_publications,
)
from outbox_pipeline.servers.postgres.positions import PLUGIN
from outbox_pipeline.servers.state import origin, publisher
from outbox_pipeline.servers.state.relay_names import relay_names

CONNECT = "connect"
SKIPPABLE = (CONNECT, *DESTINATIONS)
_RELAY_RUNS = "a relay is running on the outbox: stop it first"
# The auxiliary tables by suffix, each with a column that distinguishes it from an application's table.
_AUXILIARY = {
    "dedup": "key_hash",
    "dead_letter": "blocks",
    "history": "relayed_at",
    "relay_batch": "ids",
    "relay": "until_position",
    "replay": "selection",
    "gap": "closed_by",
    "checkpoint": "state",
    "expired": "accounted",
    "write_off": "written_off_by",
    "publisher": "publisher",
}


def plan(pipeline: Pipeline, *, data: bool, skip: Collection[str] = ()) -> tuple[Removal, ...]:
    """Return the action that `destroy` would take for each object. Changes nothing.

    Systems listed in `skip` are not contacted, and their objects are kept.

    Raises Refused if the pipeline was adopted rather than created by `apply`.
    """
    if not pipeline.definition.ownership.our_connector:
        raise Refused(
            "destroy removes only what apply has created, and this pipeline was adopted",
            where=f"connector {pipeline.connector}",
            remedy="to stop managing it, drop the triggers and tables that "
            "docs/how-to/change/uninstall.md lists, and delete the definition file",
        )
    return tuple(step.plan() for step in _steps(pipeline, data, skip))


def check(pipeline: Pipeline, removals: Collection[Removal]) -> None:
    """Raise Refused if an object of `removals` cannot be removed. Changes nothing.

    Possible causes are missing privileges, a connector that an operator manages, and an external connector
    that is still reading the slot.
    """
    conn, definition = pipeline.conn, pipeline.definition
    rights = catalog.read_rights(conn, definition.outbox.table.schema)
    goes = {removal.kind for removal in removals if removal.removes}
    role_removals = [removal for removal in removals if removal.removes and removal.kind == roles.KIND]

    if debezium_connector.KIND in goes and debezium_connector.is_left_to_operator(definition):
        raise Refused(
            "a Kubernetes operator manages it and would create it again, so nothing was removed",
            where=f"connector {definition.connect.connector}",
            remedy="delete its KafkaConnector resource, then run destroy again",
        )

    if slots.KIND in goes and not definition.connect.has_api:
        for shard in _read_all_shards(conn, definition):
            external_connector.check_removal(pipeline.of(shard))
    if slots.KIND in goes:
        preflight.check_slot_rights(conn, definition)

    named = (shard.postgres.publication for shard in _read_all_shards(conn, definition))
    published = {name: catalog.read_publication(conn, name) for name in named}
    table = live_table.read(conn, definition.outbox.table)
    heartbeat = live_table.read(conn, definition.heartbeat_table)
    for kind, name, allowed in (
        *((publications.KIND, name, live is None or live.ours) for name, live in published.items()),
        (auxiliary.HEARTBEAT, str(definition.heartbeat_table), heartbeat is None or heartbeat.ours),
        *((roles.KIND, role.name, rights.superuser or rights.createrole) for role in role_removals),
        (tables.KIND, str(definition.outbox.table), table is None or table.ours),
    ):
        if kind in goes and not allowed:
            raise Refused(
                f"{rights.role} may not drop it, so nothing was removed",
                where=f"{kind} {name}",
                remedy="run as the role that owns it, or as a superuser",
            )


def destroy(pipeline: Pipeline, *, data: bool, skip: Collection[str] = ()) -> tuple[Removal, ...]:
    """Remove the pipeline, keeping the table and the topics unless `data` is set.

    Waits up to two minutes for the pipeline's lock, and runs all checks before removing anything. Safe to
    rerun after an interruption. Raises Refused if privileges are missing, and Failed at the first object that
    cannot be removed. An object that turns out to be in use elsewhere is reported as kept, without an error.

    The database's recorded identity is erased last, unless a system was skipped or the relay's settings
    remain.
    """
    with pipeline.hold_lock():
        check(pipeline, plan(pipeline, data=data, skip=skip))
        removed = tuple(_remove_step(step, silent) for step in _steps(pipeline, data, skip))
        if not skip and not publisher.read_relay_settings(pipeline.conn, relay_names(pipeline.definition)):
            origin.forget(pipeline.conn, pipeline.definition)  # nothing is left that a copy could disturb
        return removed


def remove_shard(shard: Pipeline) -> None:
    """Remove a shard's connector, slot and publication, and its topics for heartbeats.

    The shard must have delivered all its events, and the caller must hold the pipeline's lock. The
    publication is dropped last, because its SQL comment records the progress that an interrupted reshard
    needs to resume.
    """
    for name in heartbeat_topics(shard.definition):
        try:
            event_topics.remove(shard.definition, name)
        except OutboxError as error:
            shard.on_progress(
                f"warning: topic {name} is no longer needed, but was not removed: {error.problem}"
            )
    for step in _capture_steps(shard, ()):
        _remove_step(step, shard.on_progress)


def _remove_step(step: RemovalStep, on_progress: OnProgress) -> Removal:
    """Recompute a removal step's plan and execute it. An object that is still in use elsewhere is kept."""
    planned = step.plan()
    title = f"{planned.kind} {planned.name}"
    if not planned.removes:
        on_progress(f"{title}: {planned.action}{f', {planned.why}' if planned.why else ''}")
        return planned

    try:
        step.remove()
    except (psycopg.errors.DependentObjectsStillExist, StillUsed) as error:
        detail = error.diag.message_detail if isinstance(error, psycopg.Error) else None
        why = " ".join((detail or str(error)).split())
        on_progress(f"{title}: keep, {why}")
        return Removal(planned.kind, planned.name, "keep", why)
    except psycopg.Error as error:
        raise postgres.failure(error, title, remedy="") from error

    on_progress(f"{title}: removed")
    return Removal(planned.kind, planned.name, "removed")


def _steps(pipeline: Pipeline, data: bool, skip: Collection[str]) -> Iterator[RemovalStep]:
    """Yield the steps in the order of removal, without running them.

    Raises Refused if a slot reads the outbox although the definition's destination is not Kafka.
    """
    conn, definition = pipeline.conn, pipeline.definition
    shards = _read_all_shards(conn, definition)
    if definition.has_kafka:
        for shard in shards:
            yield from _capture_steps(pipeline.of(shard), skip)
        yield RemovalStep(
            partial(_plan_heartbeat, conn, definition), partial(auxiliary.drop_heartbeat, conn, definition)
        )
        yield RemovalStep(partial(_plan_role, conn, definition), partial(_remove_role, conn, definition))
    elif slot := slots.find_any(conn, definition):
        problem = "a connector reads this outbox, so nothing was removed"
        raise Refused(problem, where=f"slot {slot.name}", remedy="run destroy with its definition file")

    for name in definition.watch.roles:
        yield RemovalStep(
            partial(_plan_watcher, conn, definition, name),
            partial(monitoring.drop_role, conn, definition, name),
        )

    yield from _destination_steps(pipeline, shards, data, skip)
    yield from _table_steps(conn, definition, data)


def _destination_steps(
    pipeline: Pipeline, shards: Sequence[Definition], data: bool, skip: Collection[str]
) -> Iterator[RemovalStep]:
    definition = pipeline.definition
    destination, system = destination_of(definition), definition.destination.name
    relay_runs = data and publisher.relay_runs(pipeline.conn, definition)

    for kind, name, step in destination.removals(shards, data=data):
        yield _unless_skipped(_kept_for_relay(step) if relay_runs else step, skip, system, kind, name)
    if data and system not in skip:
        for _, _, step in destination.find_further_removals(shards):
            yield _kept_for_relay(step) if relay_runs else step


def _kept_for_relay(step: RemovalStep) -> RemovalStep:
    """Change a removal step so that it keeps its object, because a running relay uses that object."""

    def plan() -> Removal:
        planned = step.plan()
        return replace(planned, action="keep", why=_RELAY_RUNS) if planned.removes else planned

    return RemovalStep(plan, step.remove)


def _read_all_shards(conn: Connection, definition: Definition) -> list[Definition]:
    """Return the shards to remove: those in the definition, plus any others found in PostgreSQL.

    A slot that was left behind would keep retaining WAL.
    """
    live = shard_layout.read(conn, definition).shards
    others = (
        existing.definition(definition)
        for existing in live
        if existing.shard.count != definition.postgres.shards
    )
    return [*definition.shards, *others]


def _capture_steps(shard: Pipeline, skip: Collection[str]) -> Iterator[RemovalStep]:
    connector = RemovalStep(partial(_plan_connector, shard), partial(_remove_connector, shard))
    yield _unless_skipped(connector, skip, CONNECT, debezium_connector.KIND, shard.connector)
    yield RemovalStep(partial(_plan_slot, shard), partial(_remove_slot, shard))
    yield RemovalStep(partial(_plan_publication, shard), partial(_remove_publication, shard))


def _unless_skipped(
    step: RemovalStep, skip: Collection[str], system: str, kind: str, name: str
) -> RemovalStep:
    def plan() -> Removal:
        if system in skip:
            return Removal(kind, name, "keep", f"--skip {system}")
        try:
            return step.plan()
        except Unreachable as error:
            without = outboxctl("destroy --skip {}", system)
            remedy = f"{error.remedy}; if the server no longer exists, run: {without}"
            raise Unreachable(error.problem, where=error.where, remedy=remedy) from error

    return RemovalStep(plan, step.remove)


def _plan_connector(shard: Pipeline) -> Removal:
    if not shard.definition.connect.has_api:
        return external_connector.plan_removal(shard)
    config, keep = shard.client.config(shard.connector), ""
    if config is not None and config.get("slot.name") != shard.slot:
        keep = f"it reads slot {config.get('slot.name')}, not {shard.slot}"
    return removal_of(debezium_connector.KIND, shard.connector, config is not None, keep)


def _remove_connector(shard: Pipeline) -> None:
    """Delete the connector and, if supported, its stored offset. Waits until the connector is gone."""
    if shard.client.is_older_than(CHANGES_OFFSETS):
        shard.on_progress(
            f"warning: this Kafka Connect cannot delete offsets, so do not reuse the name {shard.connector}"
        )
    else:
        shard.client.stop(shard.connector)
        shard.client.reset_offsets(shard.connector)  # a new connector of that name would resume from it
    shard.client.delete(shard.connector)


def _plan_slot(shard: Pipeline) -> Removal:
    live, keep = catalog.read_slot(shard.conn, shard.slot), ""
    if live is not None and (live.plugin, live.database) != (PLUGIN, shard.definition.postgres.database):
        keep = f"it is for {live.plugin or live.kind} in database {live.database}"
    return removal_of(slots.KIND, shard.slot, live is not None, keep)


def _remove_slot(shard: Pipeline) -> None:
    # This writes only if the database still records the relay as the publisher.
    publisher.store_connector(shard.conn, shard.definition, publisher.Why.DESTROYED)
    slots.drop(shard.conn, shard.slot)  # waits up to 30 s for a reader to release it, then raises Failed


def _plan_publication(shard: Pipeline) -> Removal:
    name = shard.definition.postgres.publication
    live = catalog.read_publication(shard.conn, name)
    others = "" if live is None else publications.other_tables(live, shard.definition)
    return removal_of(publications.KIND, name, live is not None, others and f"it publishes {others} too")


def _remove_publication(shard: Pipeline) -> None:
    name = sql.Identifier(shard.definition.postgres.publication)
    shard.conn.execute(statements.compose("drop_publication", publication=name))


def _plan_heartbeat(conn: Connection, definition: Definition) -> Removal:
    live, foreign = auxiliary.read(conn, definition.outbox.table, auxiliary.HEARTBEAT)
    _, named_by = auxiliary.read_heartbeat(conn, definition)
    own = {shard.postgres.publication for shard in _read_all_shards(conn, definition)}
    others = [name for name in named_by if name not in own]

    keep = ""
    if foreign:
        keep = "apply did not create it"
    elif others:
        keep = f"publication {others[0]} publishes it too"
    return removal_of(auxiliary.HEARTBEAT, str(definition.heartbeat_table), live is not None, keep)


def _plan_role(conn: Connection, definition: Definition) -> Removal:
    name = definition.postgres.connector.user
    live = roles.read_role(conn, name)
    keep = ""
    if live is not None and (live.superuser or name == conn.info.user):
        keep = "it is an administrator"
    elif name in definition.outbox.writers:
        keep = "it writes to the outbox"
    return removal_of(roles.KIND, name, live is not None, keep)


def _plan_watcher(conn: Connection, definition: Definition, name: str) -> Removal:
    live = monitoring.read(conn, definition, name)
    return removal_of(roles.KIND, name, live.exists, "" if live.created else "apply did not create it")


def _remove_role(conn: Connection, definition: Definition) -> None:
    """Revoke the privileges that `apply` granted and drop the connector's role, in one transaction.

    The transaction is rolled back if other objects depend on the role.
    """
    names = roles.grant_places(definition, definition.postgres.connector.user)
    on_table = ("revoke_select", "revoke_usage") if live_table.read(conn, definition.outbox.table) else ()
    with conn.transaction():
        for statement in (*on_table, "revoke_connect", "drop_role"):
            conn.execute(statements.compose(statement, **names))


def _table_steps(conn: Connection, definition: Definition, data: bool) -> Iterator[RemovalStep]:
    """Yield a removal step for the outbox and each auxiliary table.

    They are all removed or all kept, except for the relay's legacy table, which is always kept.
    """
    outbox = definition.outbox.table
    names = [outbox]
    for suffix, column in _AUXILIARY.items():
        name = TableName(outbox.schema, f"{outbox.name}_{suffix}")
        live = live_table.read(conn, name)
        if live is not None and any(existing["name"] == column for existing in live.columns):
            names.append(name)

    keep = _find_other_publisher(conn, definition, {name.name for name in names}) if data else HOLDS_EVENTS
    if not definition.ownership.our_table and live_table.read(conn, outbox) is not None:
        keep = "apply did not create the outbox"

    reasons = dict.fromkeys(names, keep)
    legacy = TableName(outbox.schema, relay_names(definition).legacy)
    if live_table.read(conn, legacy) is not None:
        reasons[legacy] = "it holds rows that predate this pipeline"

    for name, why in reasons.items():
        yield RemovalStep(
            partial(_plan_table, conn, definition, name, why), partial(_remove_table, conn, definition, name)
        )


def _find_other_publisher(conn: Connection, definition: Definition, our_tables: Collection[str]) -> str:
    """Describe what else still publishes the outbox, or return "" if nothing does."""
    own = [shard.postgres.publication for shard in _read_all_shards(conn, definition)]
    values = {"table": tables.identifier(definition.outbox.table).as_string(None), "own": own}
    statement = catalog.publication_statement("publication_find_other", server_major(conn))
    if row := conn.execute(statement, values).fetchone():
        return f"publication {row[0]} publishes the outbox too"

    if publisher.relay_runs(conn, definition):
        return _RELAY_RUNS
    return (
        publisher.find_other_relay(conn, definition) if relay_names(definition).settings in our_tables else ""
    )


def _plan_table(conn: Connection, definition: Definition, name: TableName, keep: str) -> Removal:
    planned = removal_of(tables.KIND, str(name), live_table.read(conn, name) is not None, keep)
    if planned.removes and name == definition.outbox.table:
        # Such a publication includes the outbox only implicitly, which is no reason to keep the table.
        for other in wide_publications.read(conn, name).publications:
            live = catalog.read_publication(conn, other, name)
            if other != definition.postgres.publication and live is not None and live.covers_table:
                return replace(
                    planned, why=f"publication {other} also includes it, along with its whole schema"
                )
    return planned


def _remove_table(conn: Connection, definition: Definition, name: TableName) -> None:
    """Drop a table. For the outbox, also drop its trigger functions.

    Retries while another session holds a lock on the table, and eventually raises TableBusy.
    """
    table, names = tables.identifier(name), relay_names(definition)

    def drop() -> None:
        conn.execute(statements.compose("drop_outbox", table=table))
        if name == definition.outbox.table:
            notify = names.qualified(names.notify)
            conn.execute(statements.compose("relay_drop_notify", notify=notify))
            # A former outbox that was renamed may still use the function.
            with suppress(psycopg.errors.DependentObjectsStillExist), conn.transaction():
                conn.execute(delete_trigger.statement("delete_trigger_drop_function", name))

    table_locks.run(conn, [table], drop)
