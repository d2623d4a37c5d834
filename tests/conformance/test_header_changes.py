"""`apply` restores the defaults of header columns and adds a column, while writers and a backlog stay."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Final

import pytest
from psycopg import sql

from conformance.publishers import ConnectedPipeline, connected_pipeline
from fixtures.stack import Database, Stack
from outbox_connectors.connector.wire_form import deviations
from outbox_pipeline import outbox, provision
from outbox_pipeline.auditing import audit
from outbox_pipeline.connect import canary
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.provision import debezium_connector
from outbox_pipeline.servers.postgres import row_format
from outbox_pipeline.switching import record_sample
from support.run_length import LONG
from support.waiting import PATIENCE_SECONDS, until

pytestmark = pytest.mark.slow

OPTIONAL: Final = ("traceparent", "correlation_id", "causation_id", "headers")
WRITE_NULLS: Final = """
    INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, event_version, payload, occurred_at,
                        traceparent, correlation_id, causation_id, headers)
    VALUES (gen_random_uuid(), 'order', '1', %s, 1, '{}', now(), NULL, NULL, NULL, NULL)
"""


def drop_defaults(made: ConnectedPipeline) -> None:
    """Drop the defaults, which a hand-made table may lack, and restart the connector on that table."""
    for name in OPTIONAL:
        made.conn.execute(sql.SQL("ALTER TABLE outbox ALTER {} DROP DEFAULT").format(sql.Identifier(name)))
    name = made.definition.connect.connector
    made.client.stop(name)
    await_stopped(made)
    made.client.resume(name)
    canary.send_and_wait(made.conn, made.definition, timeout_seconds=PATIENCE_SECONDS)


def await_stopped(made: ConnectedPipeline) -> None:
    active = "SELECT active FROM pg_replication_slots WHERE slot_name = %s"
    slot = made.definition.postgres.slot
    until(lambda: made.conn.execute(active, (slot,)).fetchone() == (False,), "the end of the task")


@pytest.mark.parametrize("partition", ["none", "daily"] if LONG else ["daily"])
def test_apply_command_repairs_and_adds_outbox_header_columns_despite_unpublished_events(
    stack: Stack, new_database: Callable[[Stack], Database], pipeline_name: str, partition: str
) -> None:
    check_header_changes(stack, new_database(stack), pipeline_name, partition)


def check_header_changes(stack: Stack, database: Database, pipeline_name: str, partition: str) -> None:
    extra = f"outbox: {{partition: {partition}}}\n"
    with connected_pipeline(stack, database, pipeline_name, extra, "order: {}") as made:
        conn, name = made.conn, made.definition.connect.connector
        drop_defaults(made)
        conn.execute(WRITE_NULLS, ("WithoutDefaults",))
        made.read(1)

        provision.apply_postgres(Pipeline(conn, made.definition))
        conn.execute(WRITE_NULLS, ("WithDefaults",))  # the task has not restarted
        made.read(2)

        canary.send_and_wait(conn, made.definition, timeout_seconds=PATIENCE_SECONDS)
        made.client.stop(name)
        await_stopped(made)
        conn.execute(WRITE_NULLS, ("Backlog",))
        table = replace(made.definition.outbox, header_columns=("tenant_id",))
        pipeline = Pipeline(conn, replace(made.definition, captured=table), print, lambda: made.client)
        assert deviations(made.client.config(name) or {}, pipeline.definition) == ()
        provision.apply_postgres(pipeline)
        made.client.put_config(name, debezium_connector.fetch_wanted_config(pipeline))
        made.client.resume(name)
        conn.execute(WRITE_NULLS, ("WithoutTenant",))
        with conn.transaction():
            tenant = {"tenant_id": "acme"}
            outbox.add(
                conn, {}, aggregate_type="order", aggregate_id=1, event_type="New", header_columns=tenant
            )

        report = audit.audit(pipeline, settle_seconds=PATIENCE_SECONDS)
        assert (report.delivered, report.missing, report.unexpected) == (5, 0, 0)
        headers: dict[bytes | None, object] = {}
        for arrived in made.read(5 + report.duplicated):
            headers.setdefault(arrived.record.headers[1][1], arrived.record.headers[4:])
        empty = (("traceparent", b""), ("correlation_id", b""), ("causation_id", b""), ("headers", b"{}"))
        order, content_type = ("aggregate_type", b"order"), ("content-type", b"application/json")
        assert headers == {
            b"WithoutDefaults": (*((header, None) for header in OPTIONAL), order, content_type),
            b"WithDefaults": (*empty, order, content_type),
            b"Backlog": (*empty, order, content_type),
            b"WithoutTenant": (*empty, order, ("tenant_id", b""), content_type),
            b"New": (*empty, order, ("tenant_id", b"acme"), content_type),
        }
        sample = record_sample.read_newest(made.definition.kafka, [made.definition.kafka.topic_of("order")])
        rows = row_format.read(conn, pipeline.definition)
        comparison = record_sample.compare(conn, rows, sample, [sql.Identifier("outbox")])
        assert comparison == record_sample.SampleComparison(equal=5)
