"""What happens to an `AgingPipeline`. Only a harmful fault justifies a critical verdict."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from dataclasses import dataclass

from confluent_kafka.admin import NewPartitions

from fixtures.stack import _instance
from support import fault_causes
from support.aging_pipeline import AgingPipeline
from support.erasing import on_purpose
from support.kafka_admin import administrator
from support.waiting import PATIENCE_SECONDS

Cause = Callable[[AgingPipeline], None]


@dataclass(frozen=True, slots=True)
class Fault:
    cause: Cause
    harmful: bool


FAULTS: dict[str, Fault] = {}


def harmful(cause: Cause) -> Cause:
    FAULTS[cause.__name__] = Fault(cause, harmful=True)
    return cause


def harmless(cause: Cause) -> Cause:
    FAULTS[cause.__name__] = Fault(cause, harmful=False)
    return cause


@harmful
def rows_skipped(p: AgingPipeline) -> None:
    p.sql("ALTER PUBLICATION {publication} SET (publish = 'truncate')")
    p.write()
    p.write(aggregate_type="invoice")
    p.sql("ALTER PUBLICATION {publication} SET (publish = 'insert')")


@harmful
def rows_skipped_and_deleted(p: AgingPipeline) -> None:
    """Nothing can publish these events, so the step is a write-off."""
    rows_skipped(p)
    skipped_until = time.time() + 0.2  # the writer notes a commit a moment after it
    p.await_comparison()
    p.delete_undelivered(before=skipped_until)


@harmful
def table_unpublished(p: AgingPipeline) -> None:
    p.sql("ALTER PUBLICATION {publication} DROP TABLE {table}")
    p.write()


@harmful
def publication_dropped(p: AgingPipeline) -> None:
    p.sql("DROP PUBLICATION {publication}")
    p.write()


@harmful
def slot_dropped(p: AgingPipeline) -> None:
    fault_causes.stop_connector(p)
    p.sql("SELECT pg_drop_replication_slot('{slot}')")
    p.write(aggregate_type="invoice")


@harmful
def slot_made_anew(p: AgingPipeline) -> None:
    slot_dropped(p)
    p.sql("SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput', failover => true)")


@harmful
def slot_lost(p: AgingPipeline) -> None:
    fault_causes.pass_the_cap(p)
    p.sql("CHECKPOINT")
    p.set(max_slot_wal_keep_size="1GB")


@harmful
def offset_beyond_the_log(p: AgingPipeline) -> None:
    fault_causes.stop_connector(p)
    p.connect.set_offset(p.connector, fault_causes.wal_end(p) + 2**32)
    p.connect.resume(p.connector)


@harmful
def connector_deleted(p: AgingPipeline) -> None:
    fault_causes.stop_connector(p)
    fault_causes.delete_connector(p)


@harmful
def topic_deleted(p: AgingPipeline) -> None:
    with p.destroying_records():
        admin = administrator(p.definition.kafka.client)
        admin.delete_topics([p.topic], operation_timeout=10)[p.topic].result(PATIENCE_SECONDS)


@harmful
def broker_loses_a_tail(p: AgingPipeline) -> None:
    """As with one replica and a power failure. The partition grows again, since the writer goes on."""
    with p.destroying_records():
        p.stack.kill("kafka")
        segments = sorted((_instance(p.stack.name).data("kafka") / f"{p.topic}-0").glob("*.log"))
        if written := [segment for segment in segments if segment.stat().st_size]:
            os.truncate(written[-1], written[-1].stat().st_size // 3)
        p.stack.start("kafka")


@harmful
def postgres_crashes(p: AgingPipeline) -> None:
    p.writing.clear()  # nobody could say whether an interrupted commit has happened
    time.sleep(1.0)
    p.stack.kill("postgres")
    p.stack.start("postgres")
    p.writing.set()


@harmful
def connect_crashes(p: AgingPipeline) -> None:
    p.stack.kill("connect")
    p.stack.start("connect")


@harmless
def watch_away(p: AgingPipeline) -> None:
    p.stop_watch()
    time.sleep(p.retention_seconds * 1.25)
    p.start_watch()


@harmful
def slot_dropped_late_while_the_watch_is_away(p: AgingPipeline) -> None:
    p.stop_watch()
    time.sleep(p.retention_seconds * 1.25)
    slot_dropped(p)
    p.start_watch()


@harmful
def rows_skipped_early_while_the_watch_is_away(p: AgingPipeline) -> None:
    """These rows cannot be told from expired ones. They must survive `prune` until they are written off."""
    p.stop_watch()
    rows_skipped(p)
    time.sleep(p.retention_seconds * 1.25)
    p.run("prune", exits=None)
    p.start_watch()


@harmless
def connector_stopped(p: AgingPipeline) -> None:
    fault_causes.stop_connector(p)


@harmless
def watch_killed(p: AgingPipeline) -> None:
    p.stop_watch()
    p.start_watch()


@harmless
def rollback_and_delete(p: AgingPipeline) -> None:
    with p.database.connect() as conn, conn.transaction(force_rollback=True):
        p.add(conn)
    [event_id, *_] = p.write()
    p.repair()  # the watch has compared that row now
    p.sql(on_purpose("DELETE FROM {table} WHERE id = %s"), event_id)


@harmless
def long_transaction(p: AgingPipeline) -> None:
    """Its row is older than `outbox.retention` when it becomes visible."""
    with p.database.connect() as conn:
        with conn.transaction():
            event_id = p.add(conn, "invoice")
            time.sleep(p.retention_seconds * 0.6)
        p.note_commit([event_id])


@harmless
def sequence_restarted(p: AgingPipeline) -> None:
    p.sql("ALTER TABLE {table} ALTER position RESTART")


@harmless
def table_rewritten(p: AgingPipeline) -> None:
    p.sql("VACUUM FULL {table}")


def _settle_events_without_rows(p: AgingPipeline) -> None:
    """Only the checkpoint knows of a missing event whose row is gone. That is a documented limit."""
    if p.lacks_deleted_events():
        p.repair()


@harmless
def checkpoint_deleted(p: AgingPipeline) -> None:
    _settle_events_without_rows(p)
    p.sql("DELETE FROM {table}_checkpoint")


@harmless
def checkpoint_malformed(p: AgingPipeline) -> None:
    _settle_events_without_rows(p)
    p.sql(
        "UPDATE {table}_checkpoint SET version = gen_random_uuid(), state = state || %s", '{"position": "x"}'
    )


@harmless
def partition_added(p: AgingPipeline) -> None:
    topic, admin = f"{p.name}.event.invoice", administrator(p.definition.kafka.client)
    count = len(admin.list_topics(timeout=PATIENCE_SECONDS).topics[topic].partitions) + 1
    admin.create_partitions([NewPartitions(topic, count)])[topic].result(PATIENCE_SECONDS)
    p.edit(kafka={"aggregates": {"invoice": {"partitions": count}}})
    p.write(aggregate_type="invoice")
