"""Provision a connector that runs in an external service without a REST API (`managed_by: external`).

The connector's state, configuration and stored offset cannot be read. Instead, this module relies on
PostgreSQL and Kafka: whether the slot is being read, and whether a canary arrives.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Final

from outbox_connectors import checks
from outbox_connectors.connector import profile
from outbox_connectors.connector.harmless_values import shown_config
from outbox_connectors.connector.versions import ASSUMED
from outbox_connectors.errors import Refused
from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.database_checks import routed_table
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.servers import postgres
from outbox_pipeline.servers.plan import ObjectPlan, Removal, State
from outbox_pipeline.servers.postgres import catalog
from outbox_pipeline.servers.postgres.positions import RECOVER
from outbox_pipeline.servers.state import gap_table

KIND: Final = "connector"
_NOT_CHECKED: Final = "its state, configuration, version and stored offset cannot be read"


def config(shard: Pipeline) -> dict[str, str]:
    """Render the connector's expected configuration, which works with every supported Debezium version."""
    major = postgres.server_major(shard.conn)
    return profile.render(shard.definition, debezium=ASSUMED, postgres_major=major)


def is_reading(shard: Pipeline) -> bool:
    """Return whether the slot is in use. This does not check which client is using it."""
    slot = catalog.read_slot(shard.conn, shard.slot)
    return slot is not None and slot.active


def compare(shard: Pipeline) -> ObjectPlan:
    """Return the connector's plan: present while the slot has a reader, and missing otherwise."""
    if is_reading(shard):
        return ObjectPlan(KIND, shard.connector, State.PRESENT, why=f"reads its slot; {_NOT_CHECKED}")
    return ObjectPlan(
        KIND,
        shard.connector,
        State.MISSING,
        statement=json.dumps(shown_config(config(shard)), indent=2),
        why=f"does not read slot {shard.slot}, and a slot without a reader keeps all WAL",
        remedy=f"start the connector in its service, with the configuration that {outboxctl('render')} "
        "prints",
    )


def has_lost_slot(shard: Pipeline) -> bool:
    """Return whether the slot once existed and is now gone.

    The stored offset cannot be read, so the evidence is the gap table, which `apply` creates after the slot.
    """
    conn, definition = shard.conn, shard.definition
    if catalog.read_slot(conn, shard.slot) is not None:
        return False
    if catalog.read_publication(conn, definition.postgres.publication) is None:
        return False  # not set up yet, or removed by `destroy`, which may keep the tables
    return gap_table.exists(conn, definition) or not definition.ownership.our_connector


def check_start(shard: Pipeline) -> None:
    """Raise Refused if `apply` would recreate a lost slot, because that would hide the loss of events."""
    if has_lost_slot(shard):
        raise Refused(
            "no longer exists, and a new slot would skip the events that were written in the meantime",
            where=f"slot {shard.slot}",
            remedy=f"run {RECOVER}",
        )


def findings(shard: Pipeline) -> Iterator[Finding]:
    """Yield `doctor`'s findings about the connector's definition, and a note on what was not checked."""
    definition, wanted, major = shard.definition, config(shard), postgres.server_major(shard.conn)
    yield from profile.protected_overrides(definition, debezium=ASSUMED, postgres_major=major)
    yield from checks.check(
        wanted,
        postgres_major=major,
        table=routed_table.read(shard.conn, wanted),
        own_format=not definition.ownership.all_ours,
    )
    yield Finding(
        f"connector {shard.connector} is managed externally: {_NOT_CHECKED}, so they were not checked",
        NextStep("compare its configuration with the output of this command", (outboxctl("render"),)),
        code="connector_external",
        severity=Severity.OK,
    )


def plan_removal(shard: Pipeline) -> Removal:
    """Return what `destroy` does with the connector."""
    return Removal(
        KIND,
        shard.connector,
        "keep",
        "it is managed externally: delete it and its offset in the service that runs it",
    )


def check_removal(shard: Pipeline) -> None:
    """Raise Refused while the slot is being read."""
    if is_reading(shard):
        raise Refused(
            f"still reads slot {shard.slot}, so nothing was removed",
            where=f"connector {shard.connector}",
            remedy="delete it in the service that runs it, then run destroy again",
        )
