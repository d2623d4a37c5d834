"""Ways to bring an `OperatedPipeline` into trouble."""

from __future__ import annotations

import json
import secrets
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import psycopg
import yaml
from confluent_kafka import Consumer, KafkaException

from outbox_pipeline.servers.kafka import topics
from support.operated_pipeline import Mode, OperatedPipeline
from support.replication_client import Manner, ReplicationClient
from support.waiting import until

TESTS = Path(__file__).parents[1]


def stop_connector(p: OperatedPipeline) -> None:
    """Stop it after it has stored an offset, and write events that it has not seen."""
    until(lambda: p.connect.offsets(p.connector), "a stored offset")
    p.connect.stop(p.connector)
    until(lambda: not p.sql("SELECT FROM pg_replication_slots WHERE slot_name = '{slot}' AND active"))
    p.write()


def delete_connector(p: OperatedPipeline) -> None:
    """Delete it. An adopted connector takes its password along, so the operator writes a reference to it."""
    p.connect.delete(p.connector)
    if p.mode is Mode.ADOPTED:
        preserve = yaml.safe_load(p.file.read_text())["connect"]["preserve"]
        p.edit(connect={"preserve": {**preserve, "database.password": "${env:OUTBOX_CDC_PASSWORD}"}})


def reconfigure(p: OperatedPipeline, changes: dict[str, str]) -> None:
    p.connect.put_config(p.connector, {**(p.connect.config(p.connector) or {}), **changes})


def end_replication(p: OperatedPipeline) -> None:
    p.sql("SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE slot_name = '{slot}'")


def next_segment(p: OperatedPipeline) -> None:
    """Move the end of the WAL on by up to 16 MB."""
    p.sql("SELECT pg_current_xact_id()")
    p.sql("SELECT pg_switch_wal()")


def wal_end(p: OperatedPipeline) -> int:
    return int(p.sql("SELECT pg_current_wal_lsn() - '0/0'")[0][0])


def let_slots_advance(p: OperatedPipeline) -> None:
    """Log the running transactions, which the server does every 15 s by itself."""
    p.sql("SELECT pg_log_standby_snapshot()")


def await_slots_at_end(p: OperatedPipeline) -> None:
    """Wait until no slot keeps an earlier segment. That comes some time after it has confirmed the WAL."""
    behind = "SELECT FROM pg_replication_slots WHERE pg_current_wal_lsn() - restart_lsn > 16e6"

    def at_end() -> bool:
        let_slots_advance(p)
        return not p.sql(f"{behind} AND database = current_database()")

    until(at_end, "the slots keep no old WAL", pause_seconds=0.5)


def pass_the_cap(p: OperatedPipeline) -> None:
    stop_connector(p)
    p.set(max_slot_wal_keep_size="64MB")
    while p.sql("SELECT FROM pg_replication_slots WHERE slot_name = '{slot}' AND safe_wal_size > -16e6"):
        next_segment(p)
        let_slots_advance(p)


def open_transaction(p: OperatedPipeline) -> psycopg.Connection:
    conn = p.afterwards.enter_context(closing(psycopg.connect(p.database.conninfo)))
    conn.execute("SELECT pg_current_xact_id()")
    return conn


def end_if_shown(p: OperatedPipeline, conn: psycopg.Connection, shown: str) -> None:
    assert str(conn.info.backend_pid) in shown
    conn.rollback()
    p.follow_until_ok(lambda: let_slots_advance(p))


def other_slot(p: OperatedPipeline, name: str) -> Callable[[], object]:
    """Create somebody else's slot, and return the function that drops it."""
    p.sql("SELECT pg_create_physical_replication_slot(%s, true)", name)

    def drop() -> None:
        p.sql(
            "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = %s", name
        )

    p.afterwards.callback(drop)
    return drop


def read_slot(p: OperatedPipeline, user: str, application: str) -> Callable[[], object]:
    """Take the slot from the connector, which keeps trying; return the function that gives it back."""
    stop_connector(p)
    names, environ = p.shard.postgres, p.stack.environ
    password = environ["PGPASSWORD" if user == environ["PGUSER"] else "OUTBOX_CDC_PASSWORD"]
    conninfo = p.stack.conninfo(p.name, user=user, password=password)
    client = ReplicationClient(conninfo, names.slot, names.publication, Manner.NEVER_CONFIRMS, application)
    reading = p.afterwards.enter_context(ExitStack())
    reading.callback(client.close)
    p.connect.resume(p.connector)
    return reading.close


def edit_for_now(p: OperatedPipeline, **sections: dict[str, object]) -> None:
    p.afterwards.callback(p.file.write_text, p.file.read_text())
    p.edit(**sections)


def killed_at(p: OperatedPipeline, program: str, *arguments: str) -> None:
    command = [sys.executable, "-m", f"programs.{program}_killed_at", str(p.file), *arguments]
    done = subprocess.run(command, cwd=TESTS, env=p.stack.environ, capture_output=True, check=False)
    assert done.returncode == -9, done.stderr


def limit_topic(p: OperatedPipeline, size: int) -> None:
    topics.alter_config(p.definition.kafka, {p.topic: {"max.message.bytes": str(size)}})


def write_large(p: OperatedPipeline, aggregate_type: str = "order") -> None:
    p.write(json.dumps({"text": secrets.token_hex(20_000)}), aggregate_type)


@contextmanager
def consumer_group(p: OperatedPipeline, group: str, working: threading.Event) -> Iterator[list[str]]:
    """Run a consumer that gets no further than the first record unless `working` is set.

    Yields a growing list with the ids of the events that the consumer has read but not committed.
    """
    stop = threading.Event()
    uncommitted: list[str] = []
    settings = {"group.id": group, "auto.offset.reset": "earliest", "enable.auto.commit": False}

    def read() -> None:
        with closing(Consumer({"bootstrap.servers": p.stack.kafka, **settings})) as consumer:
            consumer.subscribe([p.topic])
            is_first = True
            while not stop.is_set():
                for record in consumer.consume(1000, 0.2):
                    if record.error() is not None:
                        continue
                    if working.is_set() or is_first:
                        is_first = False
                        with suppress(KafkaException):
                            consumer.commit(message=record)
                    else:
                        headers: Any = record.headers()
                        uncommitted.append(dict(headers)["id"].decode())

    thread = threading.Thread(target=read, daemon=True)
    thread.start()
    try:
        yield uncommitted
    finally:
        stop.set()
        thread.join()
