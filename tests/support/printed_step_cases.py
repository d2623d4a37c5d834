"""How each verdict is caused on a whole pipeline, and what a person does beyond pasting its step.

A case gets the pipeline and `follow`, which waits for the verdict, pastes the printed commands and returns
their output. What comes after that call is what the person does.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from typing import Protocol

import requests

from outbox_connectors.definition import Definition
from outbox_connectors.errors import ExitCode
from outbox_pipeline.relay.worker_session import RelaySession
from outbox_pipeline.servers.kafka import topics
from outbox_pipeline.watch.thresholds import MIB
from support.erasing import on_purpose
from support.fault_causes import (
    await_slots_at_end,
    consumer_group,
    delete_connector,
    edit_for_now,
    end_if_shown,
    end_replication,
    killed_at,
    let_slots_advance,
    limit_topic,
    next_segment,
    open_transaction,
    other_slot,
    pass_the_cap,
    read_slot,
    reconfigure,
    stop_connector,
    wal_end,
    write_large,
)
from support.inbox_rows import add_dead_letters
from support.kafka_admin import administrator
from support.operated_pipeline import Mode, OperatedPipeline
from support.waiting import PATIENCE_SECONDS, until

SHARDABLE = (Mode.CONNECTOR, Mode.SHARDS)
CAPTURED = (*SHARDABLE, Mode.ADOPTED)
RELAYED = (Mode.RELAY,)
ALL = tuple(Mode)


class Follow(Protocol):
    def __call__(self, during: Callable[[], object] = ...) -> str: ...


Play = Callable[[OperatedPipeline, Follow], None]


@dataclass(frozen=True, slots=True)
class StepCase:
    """One way to a verdict and out of it."""

    verdict: str
    modes: tuple[Mode, ...]
    play: Play
    always: Mode | None  # the mode of every test run; the others run with OUTBOX_LONG=1
    person: str  # what the person decides and does; empty: pasting is enough
    last: bool  # it leaves the pipeline in another mode


CASES: list[StepCase] = []


def case(
    verdict: str, modes: tuple[Mode, ...], always: Mode | None = None, *, person: str = "", last: bool = False
) -> Callable[[Play], Play]:
    def register(play: Play) -> Play:
        CASES.append(StepCase(verdict, modes, play, always, person, last))
        return play

    return register


# -- slot and offset


@case("slot_lost", CAPTURED, Mode.SHARDS)
def a_checkpoint_after_the_cap(p: OperatedPipeline, follow: Follow) -> None:
    pass_the_cap(p)
    p.sql("CHECKPOINT")
    p.set(max_slot_wal_keep_size="1GB")
    follow()


@case("slot_unreserved", CAPTURED)
def no_checkpoint_yet_after_the_cap(p: OperatedPipeline, follow: Follow) -> None:
    p.sql("CHECKPOINT")
    pass_the_cap(p)
    follow()
    p.sql("CHECKPOINT")
    assert p.status()["verdict"] != "slot_lost"


@case("slot_missing", CAPTURED, Mode.ADOPTED)
def slot_dropped(p: OperatedPipeline, follow: Follow) -> None:
    stop_connector(p)
    p.sql("SELECT pg_drop_replication_slot('{slot}')")
    follow()


@case("slot_missing", (Mode.CONNECTOR,))
def slot_dropped_and_connector_deleted(p: OperatedPipeline, follow: Follow) -> None:
    stop_connector(p)
    delete_connector(p)
    p.sql("SELECT pg_drop_replication_slot('{slot}')")
    p.sql("DROP PUBLICATION {publication}")
    follow()


@case("slot_foreign", CAPTURED, person="learns that nobody needs the slot, and drops it")
def slot_of_another_plugin(p: OperatedPipeline, follow: Follow) -> None:
    stop_connector(p)
    p.sql("SELECT pg_drop_replication_slot('{slot}')")
    p.create_slot_of_test_decoding()
    assert "test_decoding" in follow()
    p.sql("SELECT pg_drop_replication_slot('{slot}')")


@case("offset_behind_slot", CAPTURED)
def slot_created_again(p: OperatedPipeline, follow: Follow) -> None:
    stop_connector(p)
    p.sql("SELECT pg_drop_replication_slot('{slot}')")
    p.sql("SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')")
    follow()


@case("history_diverged", CAPTURED)
def offset_beyond_the_wal(p: OperatedPipeline, follow: Follow) -> None:
    stop_connector(p)
    p.connect.set_offset(p.connector, wal_end(p) + 1024 * MIB)
    follow()


@case("history_diverged", CAPTURED)
def wal_passes_such_an_offset(p: OperatedPipeline, follow: Follow) -> None:
    stop_connector(p)
    p.connect.set_offset(p.connector, offset := wal_end(p) + 8 * MIB)
    p.await_verdict("history_diverged")
    while wal_end(p) <= offset:
        next_segment(p)
    follow()


@case("offset_unreadable", CAPTURED)
def text_as_offset(p: OperatedPipeline, follow: Follow) -> None:
    stop_connector(p)
    body = {
        "offsets": [{"partition": {"server": p.shard.connect.topic_prefix}, "offset": {"lsn": "nonsense"}}]
    }
    url = f"{p.stack.connect_url}/connectors/{p.connector}/offsets"
    requests.patch(url, json=body, timeout=PATIENCE_SECONDS).raise_for_status()
    follow()


# -- table and publication


@case("publication_missing", CAPTURED)
def publication_dropped(p: OperatedPipeline, follow: Follow) -> None:
    p.sql("DROP PUBLICATION {publication}")
    p.write()
    follow()


@case("table_not_published", CAPTURED, Mode.SHARDS)
def table_left_out(p: OperatedPipeline, follow: Follow) -> None:
    p.sql("ALTER PUBLICATION {publication} DROP TABLE {table}")
    p.write()
    follow()


@case("table_not_published", (Mode.CONNECTOR,))
def table_made_unlogged(p: OperatedPipeline, follow: Follow) -> None:
    p.sql("ALTER PUBLICATION {publication} DROP TABLE {table}; ALTER TABLE {table} SET UNLOGGED")
    p.write()
    follow()


@case("table_missing", ALL, Mode.CONNECTOR, person="finds the table in the list, and renames it back")
def table_renamed(p: OperatedPipeline, follow: Follow) -> None:
    name = p.table
    p.sql("ALTER TABLE {table} RENAME TO outbox_v2")
    p.table = "outbox_v2"
    p.write()
    assert "outbox_v2" in follow()
    assert p.run(*(("relay", "--init") if p.mode is Mode.RELAY else ("apply",)), exits=None).code
    assert p.status()["verdict"] == "table_missing", "no empty table has silenced the alarm"
    p.sql(f"ALTER TABLE outbox_v2 RENAME TO {name}")
    p.table = name


@case("database_problem", CAPTURED, person="agrees that the connector's role may replicate")
def replication_revoked(p: OperatedPipeline, follow: Follow) -> None:
    role = (p.connect.config(p.connector) or {})["database.user"]
    p.sql(f"ALTER ROLE {role} NOSUPERUSER NOREPLICATION")
    with p.exporting(CONNECTOR_ROLE=role):
        follow()
    if p.mode is Mode.ADOPTED:
        p.sql(f"ALTER ROLE {role} SUPERUSER")


# -- the connector


@case("connector_stopped", CAPTURED, Mode.SHARDS)
def stopped(p: OperatedPipeline, follow: Follow) -> None:
    stop_connector(p)
    follow()


@case("connector_stopped", CAPTURED, Mode.ADOPTED)
def paused(p: OperatedPipeline, follow: Follow) -> None:
    p.connect.pause(p.connector)
    follow()


@case("connector_down", CAPTURED, Mode.CONNECTOR)
def deleted(p: OperatedPipeline, follow: Follow) -> None:
    stop_connector(p)
    delete_connector(p)
    follow()


@case("slot_taken", CAPTURED, Mode.CONNECTOR)
def another_client_reads(p: OperatedPipeline, follow: Follow) -> None:
    read_slot(p, p.stack.environ["PGUSER"], "pg_recvlogical")
    follow()


@case("task_failed", CAPTURED)  # every cause, without shards: tests/scenarios/test_task_failures.py
def wrong_converter(p: OperatedPipeline, follow: Follow) -> None:
    reconfigure(p, {"value.converter": "org.apache.kafka.connect.converters.ByteArrayConverter"})
    follow()


@case("task_failed", CAPTURED)
def topic_limit_lowered(p: OperatedPipeline, follow: Follow) -> None:
    limit_topic(p, 10_000)
    write_large(p)
    follow()


@case("task_failed", (Mode.CONNECTOR,), person="first adds the named type to kafka.aggregates")
def small_limit_of_an_unlisted_topic(p: OperatedPipeline, follow: Follow) -> None:
    kafka, name = p.definition.kafka, f"{p.name}.event.invoice"
    topics.create(kafka, [replace(kafka.defaults, name=name, config={"max.message.bytes": "10000"})])
    write_large(p, "invoice")
    assert name in p.await_verdict("task_failed")["next_step"]["advice"]
    p.edit(kafka={"aggregates": {"order": {}, "invoice": {}}})
    follow()


@case("configuration_drift", CAPTURED)
def errors_tolerated(p: OperatedPipeline, follow: Follow) -> None:
    reconfigure(p, {"errors.tolerance": "all"})
    follow()


@case("events_missing", CAPTURED, Mode.SHARDS)
def inserts_left_out_between_two_looks(p: OperatedPipeline, follow: Follow) -> None:
    p.sql("ALTER PUBLICATION {publication} SET (publish = 'truncate')")
    p.write()
    p.sql("ALTER PUBLICATION {publication} SET (publish = 'insert')")
    follow()


@case("events_missing", RELAYED, Mode.RELAY)
def topic_recreated(p: OperatedPipeline, follow: Follow) -> None:
    admin = administrator(p.definition.kafka.client)
    admin.delete_topics([p.topic], operation_timeout=10)[p.topic].result()
    until(lambda: not p.run("relay", "--init", exits=None).code, "a new topic")
    follow()


@case("events_missing", (Mode.CONNECTOR,))
def route_changed_and_changed_back(p: OperatedPipeline, follow: Follow) -> None:
    elsewhere = f"{p.name}.elsewhere"
    topics.create(p.definition.kafka, [replace(p.definition.kafka.defaults, name=elsewhere)])
    reconfigure(p, {"transforms.outbox.route.topic.replacement": elsewhere})
    until(lambda: p.status()["reconciliation"]["missing"], "missing events")
    repair, _ = p.await_verdict("configuration_drift")["next_step"]["commands"]
    p.paste([repair])
    follow()


@case("reconciliation_stale", ALL)
def proof_older_than_the_limit(p: OperatedPipeline, follow: Follow) -> None:
    p.lower(reconciliation_stale=0.0)  # any proof is too old
    follow()
    p.lower(reconciliation_stale=300.0)


@case("reconciliation_stale", (*SHARDABLE, *RELAYED))
def delete_trigger_disabled(p: OperatedPipeline, follow: Follow) -> None:
    p.sql("ALTER TABLE {table} DISABLE TRIGGER keep_rows")
    follow()
    assert p.sql("SELECT tgenabled FROM pg_trigger WHERE tgname = 'keep_rows'") == [("O",)]


@case("kafka_not_acking", CAPTURED, Mode.CONNECTOR)
def empty_topic_deleted(p: OperatedPipeline, follow: Follow) -> None:
    edit_for_now(p, kafka={"aggregates": {"refund": {}}})
    p.run("apply")
    p.follow_until_ok()
    admin, name = administrator(p.definition.kafka.client), f"{p.name}.event.refund"
    admin.delete_topics([name], operation_timeout=10)[name].result()
    follow()


@case("events_missing", CAPTURED)
def topic_deleted(p: OperatedPipeline, follow: Follow) -> None:
    admin = administrator(p.definition.kafka.client)
    admin.delete_topics([p.topic], operation_timeout=10)[p.topic].result()
    follow()


@case("heartbeat_missing", CAPTURED, Mode.CONNECTOR)
def quiet_outbox_without_heartbeat_sender(p: OperatedPipeline, follow: Follow) -> None:
    p.kill("watch")
    p.writing.clear()
    p.lower(stuck=6.0)
    follow(lambda: next_segment(p))
    p.lower(stuck=3600.0)
    end = wal_end(p)
    moved = (
        "SELECT FROM pg_replication_slots WHERE slot_name = '{slot}' AND confirmed_flush_lsn - '0/0' >= %s"
    )
    until(lambda: p.sql(moved, end), "a heartbeat")


@case("heartbeat_missing", (Mode.CONNECTOR,))
def heartbeat_table_left_out(p: OperatedPipeline, follow: Follow) -> None:
    p.sql("ALTER PUBLICATION {publication} DROP TABLE {table}_heartbeat")
    p.writing.clear()
    p.lower(stuck=6.0)
    follow(lambda: next_segment(p))
    p.lower(stuck=3600.0)
    assert p.status()["heartbeat"]["allowed"]


@case("connector_frozen", CAPTURED, person="gets no answer from Connect, and restarts the worker")
def worker_frozen(p: OperatedPipeline, follow: Follow) -> None:
    p.set(wal_sender_timeout="0")  # or the server soon ends the session
    p.lower(frozen=15.0)
    with p.stack.frozen("connect", then_kill=True):
        follow()


@case("connector_flapping", CAPTURED, person="finds in the log who ends the sessions, and stops that")
def sessions_ended_again_and_again(p: OperatedPipeline, follow: Follow) -> None:
    def end_once_seen() -> None:
        if p.status()["slot"]["active"]:
            end_replication(p)

    follow(end_once_seen)


@case("decode_loop", CAPTURED, person="starts the connector, which now has the time that it needs")
def decoding_interrupted(p: OperatedPipeline, follow: Follow) -> None:
    stop_connector(p)
    delete_connector(p)
    p.set(logical_decoding_work_mem="64kB")
    p.sql("CREATE TABLE large AS SELECT generate_series(1, 5000)")
    peek = (
        "SELECT count(*) FROM pg_logical_slot_peek_binary_changes('{slot}', NULL, NULL,"
        " 'proto_version', '1', 'publication_names', '{publication}')"
    )
    follow(lambda: p.sql(peek))
    assert p.sql("SHOW wal_sender_timeout") == [("10min",)]
    p.run("connectors", "register")


@case("time_running_out", CAPTURED, person="finds the consumer that confirms nothing, and restarts it")
def nothing_confirmed_under_a_small_cap(p: OperatedPipeline, follow: Follow) -> None:
    give_back = read_slot(p, p.shard.postgres.connector.user, "Debezium Streaming")
    follow(lambda: next_segment(p))
    give_back()


# -- the servers


@case("connect_unreachable", CAPTURED, Mode.CONNECTOR, person="starts the worker")
def worker_killed(p: OperatedPipeline, follow: Follow) -> None:
    p.stack.kill("connect")
    follow()
    p.stack.start("connect")


@case("kafka_unreachable", ALL, person="starts the broker")
def broker_killed(p: OperatedPipeline, follow: Follow) -> None:
    if p.mode is not Mode.RELAY:
        stop_connector(p)  # or the verdict is kafka_not_acking, for as long as it holds the slot
    p.stack.kill("kafka")
    follow()
    p.stack.start("kafka")


@case("postgres_unreachable", ALL, person="starts the server")
def postgres_stopped(p: OperatedPipeline, follow: Follow) -> None:
    p.stack.stop("postgres")
    follow()
    p.stack.start("postgres")


@case("failover_not_ready", CAPTURED, person="takes the standby out of synchronized_standby_slots")
def standby_gone(p: OperatedPipeline, follow: Follow) -> None:
    if p.mode is Mode.ADOPTED:  # its slot was created without failover
        edit_for_now(p, postgres={"failover": True})
        assert "failover" in follow()
        stop_connector(p)
        assert "is STOPPED" in p.run("apply", exits=ExitCode.FAILED).err  # after it has changed the slot
        p.connect.resume(p.connector)
    other_slot(p, "standby_1")
    p.set(synchronized_standby_slots="standby_1")
    follow()
    p.set(synchronized_standby_slots="")


@case("pinned_by_transaction", CAPTURED, person="has the program end its transaction")
def transaction_left_open(p: OperatedPipeline, follow: Follow) -> None:
    p.lower(pinned=1.0, pinned_bytes=4 * MIB, quiet_bytes=64 * MIB)
    conn = open_transaction(p)
    next_segment(p)
    end_if_shown(p, conn, follow(lambda: let_slots_advance(p)))


@case("outbox_not_vacuumable", ALL, person="has the program end its transaction")
def dead_rows_behind_a_transaction(p: OperatedPipeline, follow: Follow) -> None:
    p.lower(dead_rows=1, dead_ratio=0.0, vacuum_holder=3.0)
    conn = open_transaction(p)
    if p.mode is not Mode.RELAY:  # which deletes rows all the time
        p.sql(on_purpose("DELETE FROM {table} WHERE id = %s"), p.written[0])
        p.written.pop(0)
    end_if_shown(p, conn, follow())


@case("catalog_xmin_old", CAPTURED, person="has the program end its transaction")
def many_transactions_behind_an_open_one(p: OperatedPipeline, follow: Follow) -> None:
    p.lower(catalog_xmin_warn=2000)
    conn = open_transaction(p)
    p.sql("DO 'BEGIN FOR n IN 1..2000 LOOP PERFORM pg_current_xact_id(); ROLLBACK; END LOOP; END'")
    end_if_shown(p, conn, follow())


@case("unexplained_wal", ALL)
def wal_kept_until_the_next_checkpoint(p: OperatedPipeline, follow: Follow) -> None:
    p.set(wal_keep_size="4GB", min_wal_size="32MB", max_wal_size="32MB")
    for _ in range(p.sql("SELECT count(*) FROM pg_ls_waldir()")[0][0] + 12):  # beyond the recycled segments
        next_segment(p)
    await_slots_at_end(p)
    p.sql("CHECKPOINT")
    p.set(wal_keep_size="0")
    p.lower(unexplained_bytes=64 * MIB)
    follow()


@case("wal_unbounded", CAPTURED, Mode.ADOPTED)
def no_cap(p: OperatedPipeline, follow: Follow) -> None:
    p.set(max_slot_wal_keep_size="-1")
    follow()


@case("wal_kept_by_other_slot", ALL, person="asks the slot's owner, who drops it")
def forgotten_slot_on_a_small_disk(p: OperatedPipeline, follow: Follow) -> None:
    p.set(max_slot_wal_keep_size="-1")
    ((used,),) = p.sql("SELECT sum(pg_tablespace_size(oid)) FROM pg_tablespace")
    edit_for_now(p, watch={"disk": {"size": f"{used + 300 * 10**6}B"}})
    drop = other_slot(p, "forgotten")

    def write() -> None:
        next_segment(p)
        let_slots_advance(p)

    assert "forgotten" in follow(write)
    drop()


@case("slots_nearly_full", ALL, Mode.RELAY, person="asks the owners of unused slots, who drop them")
def many_unused_slots(p: OperatedPipeline, follow: Follow) -> None:
    free = "SELECT current_setting('max_replication_slots')::int - count(*) FROM pg_replication_slots"
    drops = [other_slot(p, f"unused_{number}") for number in range(p.sql(free)[0][0] - 1)]
    assert "unused_0" in follow()
    for drop in drops:
        drop()


# -- consumer groups


@case("group_stopped", ALL, person="starts the consumer")
def consumer_not_started(p: OperatedPipeline, follow: Follow) -> None:
    edit_for_now(p, watch={"groups": [group := f"{p.name}-stopped"]})
    follow()
    (working := threading.Event()).set()
    p.afterwards.enter_context(consumer_group(p, group, working))


@case("group_lagging", ALL, person="looks at the record, and corrects the handler")
def handler_blocks(p: OperatedPipeline, follow: Follow) -> None:
    edit_for_now(p, watch={"groups": [group := f"{p.name}-stuck"]})
    # Earlier cases may have filled the topic. A large lag would be reported before the group counts as stuck.
    p.lower(group_stuck=5.0, group_lag=1_000_000)
    uncommitted = p.afterwards.enter_context(consumer_group(p, group, working := threading.Event()))
    shown = follow()
    assert any(event_id in shown for event_id in uncommitted)
    working.set()


@case("group_dead_letters", ALL, person="looks at the dead letters, and discards them")
def events_were_rejected(p: OperatedPipeline, follow: Follow) -> None:
    edit_for_now(p, watch={"groups": [group := f"{p.name}-rejecting"]})
    (working := threading.Event()).set()
    p.afterwards.enter_context(consumer_group(p, group, working))
    with p.database.connect() as conn:
        add_dead_letters(conn, "inbox", consumer="billing", group=group, count=2)
    assert "rejected" in follow()
    p.sql("DELETE FROM inbox_dead_letter")


# -- the relay


@case("database_problem", RELAYED, person="waits for the migration")
def migration_locks_the_outbox(p: OperatedPipeline, follow: Follow) -> None:
    migration = open_transaction(p)
    migration.execute("LOCK TABLE outbox")
    follow()
    migration.rollback()


@case("relay_not_running", RELAYED, Mode.RELAY)
def relay_killed(p: OperatedPipeline, follow: Follow) -> None:
    p.kill("relay")
    follow()


@case("relay_stripe_unowned", RELAYED, Mode.RELAY, person="stops the old worker")
def worker_takes_no_stripe(p: OperatedPipeline, follow: Follow) -> None:
    p.kill("relay")
    p.lower(relay_unowned=2.0)
    with closing(RelaySession.open(p.definition, 4)) as stuck:
        assert stuck.try_enter()
        stuck.conn.execute("SET idle_session_timeout = 0")
        follow()


@case("relay_behind", RELAYED, person="finds in the relay's log what Kafka refuses, and allows it")
def kafka_takes_nothing(p: OperatedPipeline, follow: Follow) -> None:
    p.lower(relay_behind=5.0)
    acl = f"--bootstrap-server {p.stack.kafka} --topic {p.topic}"
    acl += " --operation Describe --allow-principal 'User:*'"
    p.paste([f"kafka-acls.sh --add {acl}"])
    follow()
    p.paste([f"kafka-acls.sh --remove --force {acl}"])
    p.lower(relay_behind=60.0)


@case("relay_dead_letters", CAPTURED, person="discards the event")
def topic_name_collides(p: OperatedPipeline, follow: Follow) -> None:
    topics.create(p.definition.kafka, [replace(p.definition.kafka.defaults, name=f"{p.topic}_line")])
    p.sql("ALTER TABLE {table} DROP CONSTRAINT IF EXISTS dotted_type_is_in_kafka_aggregates")
    undeliverable = p.write(aggregate_type="order.line")
    recover = p.await_verdict("task_failed")["next_step"]["commands"]
    assert "4 dead letters" in p.paste(recover, also_exits=(ExitCode.WARNING,))
    assert undeliverable[0] in follow()
    p.run("dead-letters", "outbox", "discard", "--all", "--yes")


@case("relay_dead_letters", RELAYED, Mode.RELAY, person="raises the topic's limit, and retries the events")
def rows_above_the_topics_limit(p: OperatedPipeline, follow: Follow) -> None:
    limit_topic(p, 10_000)
    write_large(p)
    until(lambda: len(p.sql("SELECT FROM {table}_dead_letter")) == 4, "the dead letters")
    assert "large" in follow()
    p.run("relay", "--init")
    p.run("dead-letters", "outbox", "retry", "--all")


# -- another publisher, another number of shards


@case("shards_differ", SHARDABLE, Mode.SHARDS, person="writes the live number into the definition")
def definition_changed_alone(p: OperatedPipeline, follow: Follow) -> None:
    live = p.definition.postgres.shards
    p.edit(postgres={"shards": live + 1})
    follow()
    p.edit(postgres={"shards": live})


@case("shards_differ", SHARDABLE, person="writes the new number into the definition", last=True)
def reshard_killed(p: OperatedPipeline, follow: Follow) -> None:
    count = p.definition.postgres.shards + 1
    killed_at(p, "reshard", str(count), "cut over")
    follow()
    p.edit(postgres={"shards": count})


@case("switch_unfinished", ALL, last=True)
def switch_killed(p: OperatedPipeline, follow: Follow) -> None:
    p.run("relay", "--init")
    killed_at(p, "switch", *(("cdc", "fence set") if p.mode is Mode.RELAY else ("relay", "slot dropped")))
    follow()


def _switch_to_the_relay(p: OperatedPipeline) -> None:
    p.run("relay", "--init")
    p.run("switch", "--to", "relay")
    p.follow_until_ok()


def _resume_beside_the_relay(p: OperatedPipeline, shards: Sequence[Definition]) -> None:
    """Resume connectors until their slots have stopped the relay."""
    # A row that is unpublished when a slot is created would be skipped, and that is another verdict.
    p.writing.clear()
    until(lambda: not p.sql("SELECT FROM {table}"), "the relay has published all rows")
    for shard in shards:
        p.connect.resume(shard.connect.connector)

    slots = [shard.postgres.slot for shard in shards]
    created = "SELECT FROM pg_replication_slots WHERE slot_name = ANY(%s) AND confirmed_flush_lsn IS NOT NULL"
    until(lambda: len(p.sql(created, slots)) == len(slots), "the slots")
    p.process_of("relay").wait(PATIENCE_SECONDS)
    p.writing.set()


@case("two_publishers", ALL, Mode.CONNECTOR, last=True)
def slot_created_beside_the_relay(p: OperatedPipeline, follow: Follow) -> None:
    if p.mode is Mode.RELAY:
        p.sql("SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')")
    else:
        _switch_to_the_relay(p)
        _resume_beside_the_relay(p, p.definition.shards)
    follow()


@case("two_publishers", CAPTURED, last=True)
def connector_paused_beside_the_relay(p: OperatedPipeline, follow: Follow) -> None:
    _switch_to_the_relay(p)
    p.connect.pause(p.connector)  # its task does not start, so there is no slot yet
    follow()


@case("slot_missing", (Mode.SHARDS,), last=True)
def one_shard_resumed_beside_the_relay(p: OperatedPipeline, follow: Follow) -> None:
    _switch_to_the_relay(p)
    _resume_beside_the_relay(p, [p.shard])
    follow()
