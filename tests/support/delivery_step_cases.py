"""The cases of `printed_step_cases` in which records are gone or blocked, or rows cannot be compared."""

from __future__ import annotations

import threading
from uuid import UUID

from outbox_connectors.errors import ExitCode
from support import group_offsets
from support.erasing import on_purpose
from support.fault_causes import consumer_group, edit_for_now
from support.hanging_transaction import leave_hanging
from support.operated_pipeline import Mode, OperatedPipeline
from support.printed_step_cases import ALL, CASES, SHARDABLE, Follow, case
from support.waiting import until

__all__ = ["CASES"]


def expire_before_a_look(p: OperatedPipeline) -> list[str]:
    """Let the records expire that there are, and return their ids. Each key gets a newer record."""
    group_offsets.expire(p.definition.kafka, p.topic)
    earlier = list(p.written)  # the application keeps writing, and its later events may still be in flight
    newer = p.write()
    until(lambda: not p.missing(newer), "the newer events")
    expired = p.missing(earlier)  # some were in flight when the others expired, or were sent again
    assert expired
    return expired


@case("events_unknown", (Mode.ADOPTED,), Mode.ADOPTED, last=True)  # its rows have no time
def rows_older_than_the_first_look(p: OperatedPipeline, follow: Follow) -> None:
    expired = expire_before_a_look(p)
    p.sql("DELETE FROM {table}_checkpoint")
    assert "written off" in follow()
    assert p.missing(expired) == expired
    p.written[:] = [event_id for event_id in p.written if event_id not in expired]


@case("events_unknown", ALL, Mode.CONNECTOR, last=True)
def records_expired_and_the_checkpoint_is_malformed(p: OperatedPipeline, follow: Follow) -> None:
    expire_before_a_look(p)
    p.sql("UPDATE {table}_checkpoint SET version = gen_random_uuid(), state = '7'")
    follow()


@case("records_expired", ALL, person="starts the consumer", last=True)
def retention_passes_a_stopped_group(p: OperatedPipeline, follow: Follow) -> None:
    edit_for_now(p, watch={"groups": [group := f"{p.name}-late"]})
    kafka = p.definition.kafka
    group_offsets.commit(kafka, group, p.topic, group_offsets.ends(kafka, p.topic))
    unread = p.write()
    until(lambda: not p.missing(unread), "the events that the group does not read")
    p.await_comparison()  # young records that are deleted before it would be missing, not expired
    group_offsets.expire(kafka, p.topic)
    follow()
    (working := threading.Event()).set()
    p.afterwards.enter_context(consumer_group(p, group, working))


@case("maintenance_overdue", (*SHARDABLE, Mode.RELAY), Mode.RELAY, last=True)
def nobody_has_pruned(p: OperatedPipeline, follow: Follow) -> None:
    p.write(first_id=UUID(int=1))  # the watch takes the lowest id for the oldest, and the others are random
    p.await_comparison()
    if p.mode is Mode.RELAY:
        p.kill("relay")  # and keep the next one from pruning, as missing privileges would
        holder = p.afterwards.enter_context(p.database.connect())
        holder.execute("SELECT pg_advisory_lock(hashtext('outbox-relay public.outbox maintenance'), 0)")
        p.serve("relay")
        p.sql("UPDATE {table}_history SET relayed_at = relayed_at - interval '12 days'")
    else:
        p.sql("UPDATE {table} SET occurred_at = occurred_at - interval '12 days'")
    assert "rows removed" in follow()


@case("reconciliation_stale", (Mode.CONNECTOR,), Mode.CONNECTOR)
def sequence_with_a_cache(p: OperatedPipeline, follow: Follow) -> None:
    p.sql("ALTER TABLE {table} ALTER position SET CACHE 20")
    p.write()
    follow()


@case("reconciliation_stale", ALL, Mode.CONNECTOR, last=True)
def trigger_dropped(p: OperatedPipeline, follow: Follow) -> None:
    p.sql("DROP TRIGGER keep_rows ON {table}")
    follow()


@case("transaction_hanging", ALL, Mode.RELAY)
def broker_forgets_two_transactions(p: OperatedPipeline, follow: Follow) -> None:
    """The publisher has passed four events. Their only records are in two open transactions."""
    p.writing.clear()
    if p.mode is Mode.RELAY:
        p.kill("relay")
        ids = p.write()
        taken = on_purpose("DELETE FROM {table} WHERE id = ANY (%s::uuid[])")
        p.sql(f"WITH taken AS ({taken} RETURNING *) INSERT INTO {{table}}_history TABLE taken", ids)
        p.serve("relay")
    else:
        publications = [shard.postgres.publication for shard in p.definition.shards]
        for publication in publications:
            p.sql(f"ALTER PUBLICATION {publication} SET (publish = 'truncate')")
        ids = p.write()
        for publication in publications:
            p.sql(f"ALTER PUBLICATION {publication} SET (publish = 'insert')")

    for some in (ids[:2], ids[2:]):
        leave_hanging(p.stack.kafka, p.topic, 0, some, age_seconds=0)
    p.write()
    p.await_verdict("transaction_hanging")
    assert "transaction_hanging" in p.run("audit", "--settle", "0", exits=ExitCode.CRITICAL).out
    follow()
    assert p.missing(list(p.written)) == []
