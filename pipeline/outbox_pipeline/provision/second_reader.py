"""Keep `apply` from creating a second connector that publishes the same outbox to the same topics.

The slot, publication and connector are named after the pipeline. If `pipeline:` is changed, they all appear
to be missing, although the old ones are still delivering. Creating new ones would publish every event twice.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Final

from psycopg import sql

from outbox_connectors.connector.config_view import View, passes_filters
from outbox_connectors.connector.profile import render_for_oldest
from outbox_connectors.connector.wire_form import topic_template
from outbox_connectors.definition import CaptureShard, Definition
from outbox_connectors.errors import AccessDenied
from outbox_pipeline import sql as statements
from outbox_pipeline.connect.source_server import is_same_server
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.provision import tables
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.plan import ObjectPlan, State, blocked, text_of
from outbox_pipeline.servers.postgres import catalog, server_major

_REMEDY: Final = (
    "if you have renamed the pipeline, set postgres.slot, postgres.publication, connect.connector and "
    "connect.topic_prefix to their former names. Otherwise, remove the other pipeline first"
)


def block(shard: Pipeline, planned: ObjectPlan) -> ObjectPlan:
    """Block the plan for a missing connector if another connector may already publish the same events.

    `apply` then raises Refused. The check queries PostgreSQL and Kafka Connect, but only if the connector is
    missing.
    """
    why = _find(shard) if planned.state is State.MISSING else None
    if why is None:
        return planned
    return replace(blocked(planned.kind, planned.name, why, _REMEDY), guarded=True)


def with_comment(conn: Connection, definition: Definition, slot_plan: ObjectPlan) -> ObjectPlan:
    """Extend the plan of a new slot with a comment on its publication, so that `block` can match their names.

    No comment is needed if the names are equal. A publication is left unchanged if it belongs to another role
    or already has a different comment.
    """
    publication, slot = definition.postgres.publication, definition.postgres.slot
    if slot_plan.state is not State.MISSING or publication == slot:
        return slot_plan
    if conn.execute(statements.get("read_foreign_publication"), {"publication": publication}).fetchall():
        return slot_plan

    name, comment = sql.Identifier(publication), f"outboxctl: slot {slot} reads this publication"
    ddl = (statements.compose("comment_on_publication", publication=name, comment=comment), *slot_plan.sql)
    return replace(slot_plan, statement=text_of(ddl), sql=ddl)


def _find(shard: Pipeline) -> str | None:
    """Explain why a new connector might publish every event twice, or return None if nothing suggests it."""
    definition, table = shard.definition, shard.definition.outbox.table
    slots = [
        name
        for name, slot in catalog.read_slots(shard.conn).items()
        if slot.database == definition.postgres.database
    ]
    if not slots:
        return None

    connectors = _read_connectors_of(shard, slots)
    for name, config in connectors.items():
        if _does_the_same(definition, name, config):
            return (
                f"would publish every event twice: connector {name} already publishes {table} to the same "
                f"topics, from slot {config.get('slot.name', 'debezium')}"
            )

    # If Kafka Connect does not list a slot's reader, the topics that it writes to are unknown.
    known = {config.get("slot.name", "debezium") for config in connectors.values()}
    own = definition.whole.postgres  # `CaptureShard.named` recognises our own names, with or without shards
    values = {
        "slots": [slot for slot in slots if slot not in known and not CaptureShard.named(slot, own.slot)],
        "table": tables.identifier(table).as_string(None),
        "heartbeat": tables.identifier(definition.heartbeat_table).as_string(None),
    }
    statement = catalog.publication_statement("publication_find_other_pipelines", server_major(shard.conn))
    for publication, slot in shard.conn.execute(statement, values):
        if not CaptureShard.named(publication, own.publication):
            return (
                f"could publish every event twice: slot {slot} and publication {publication} of another "
                f"pipeline already read {table}, and its topics are not known"
            )
    return None


def _read_connectors_of(shard: Pipeline, slots: Collection[str]) -> dict[str, dict[str, str]]:
    """Return the configurations of the connectors that use one of `slots` and may read this database.

    The result is empty if Kafka Connect has no REST API, or denies access to the list of connectors.
    """
    if shard.definition.connect.has_api:
        with suppress(AccessDenied):  # a proxy may offer our own connector only
            return {
                name: config
                for name, config in shard.client.stored_configs().items()
                if config.get("slot.name", "debezium") in slots
                and View(config).get("database.dbname") in ("", shard.definition.postgres.database)
            }
    return {}


def _does_the_same(shard: Definition, name: str, config: Mapping[str, str]) -> bool:
    """Return whether another pipeline's connector routes the outbox to the topics of `shard`."""
    whole, view = shard.whole, View(config)
    base, _, suffix = name.rpartition("-")
    is_shard = base == whole.connect.connector and CaptureShard.named(f"{base}_{suffix}", base)
    if name == whole.connect.connector or is_shard:
        return False  # during a reshard, old and new connectors exist side by side
    if config.get("slot.name") == shard.postgres.slot and not is_same_server(
        render_for_oldest(shard), config
    ):
        return False  # the same names on another server
    return passes_filters(config, str(shard.outbox.table)) and any(
        topic_template(view, alias) == shard.kafka.topic for alias in view.routers
    )
