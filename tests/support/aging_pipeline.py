"""A pipeline whose records expire within a minute, with a writer, a watch, an operator and a ledger."""

from __future__ import annotations

import json
import re
import shlex
import threading
import time
import urllib.request
from collections import Counter, deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http.client import HTTPException
from pathlib import Path
from typing import Any, Final
from uuid import UUID

import psycopg
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, KafkaException, TopicPartition

from fixtures.stack import Stack
from outbox_connectors.errors import ExitCode
from outbox_pipeline import outbox
from support.erasing import on_purpose
from support.free_port import free_port
from support.long_running_ledger import HEALTHY, LongRunningLedger
from support.operated_pipeline import FILE, STEADY_SECONDS, Mode, OperatedPipeline
from support.run_length import LONG
from support.waiting import PATIENCE_SECONDS, until

KEYS: Final = 12
MOST_STEPS: Final = 5  # for one fault


class AgingPipeline(OperatedPipeline):
    """Rows live half as long as records. Topic `order` is busy, and `invoice` runs empty at times."""

    def __init__(self, stack: Stack, folder: Path, retention_seconds: int) -> None:
        super().__init__(stack, folder, Mode.CONNECTOR)
        self.retention_seconds = retention_seconds
        self.ledger = LongRunningLedger(retention_seconds)
        self.steps: Counter[str] = Counter()
        self.watch_status: dict[str, Any] | None = None
        self._lock = threading.RLock()
        self._next_offsets: dict[tuple[str, int], int] = {}
        self._port = free_port()
        self._count = 0
        self._kept: list[dict[str, Any]] = []  # the statuses whose steps are pasted late
        self._commits: deque[tuple[list[str], float]] = deque()

    def set_up(self) -> None:
        with psycopg.connect(self.stack.conninfo(), autocommit=True) as conn:
            conn.execute(f"CREATE DATABASE {self.name}".encode())
        self.keep_file(FILE)
        config = {"retention.ms": str(self.retention_seconds * 1000), "segment.ms": "5000"}
        self.edit(
            postgres={"admin": self.database.conninfo},
            outbox={
                "retention": f"{self.retention_seconds // 2}s",
                "prune_expired": LONG,
            },  # the bolder setting
            kafka={"defaults": {"partitions": 3, "config": config}, "aggregates": {"invoice": {}}},
            connect={"config": {"poll.interval.ms": 50}},
            watch={"heartbeat_interval": "1s"},
        )
        self.run("apply", "--no-wait")

    # -- the application

    def write(
        self, payload: str = "{}", aggregate_type: str = "order", first_id: UUID | None = None
    ) -> list[str]:
        assert first_id is None, "`outbox.add` chooses the ids"
        with self.database.connect() as conn:
            with conn.transaction():
                ids = [self.add(conn, aggregate_type) for _ in range(4)]
            self.note_commit(ids)
        return ids

    def add(self, conn: psycopg.Connection[Any], aggregate_type: str = "order") -> str:
        self._count += 1
        key = f"k{self._count % KEYS}"
        return str(outbox.add(conn, {}, aggregate_type=aggregate_type, aggregate_id=key, event_type="Placed"))

    def note_commit(self, ids: list[str]) -> None:
        self._commits.append((ids, time.time()))  # the writer does not wait for the ledger

    # -- the ledger

    @contextmanager
    def observed(self) -> Iterator[None]:
        """Keep the ledger while the block runs: of Kafka, of the table, and of what the watch says."""
        stop = threading.Event()

        def observe() -> None:
            while not stop.wait(1.0):
                self._ask_watch()
                with suppress(psycopg.OperationalError, KafkaException):
                    self.update_ledger()

        with ThreadPoolExecutor(1) as pool:
            observer = pool.submit(observe)
            try:
                yield
            finally:
                stop.set()
                observer.result()

    def update_ledger(self) -> None:
        with self._lock:
            while self._commits:
                self.ledger.note_commit(*self._commits.popleft())
            began = time.time()
            self.ledger.note_rows(self._rows(), began)
            for event_id, timestamp in self._read(self._next_offsets):
                self.ledger.note_record(event_id, timestamp)

    def violations(self) -> dict[str, list[str]]:
        with self._lock:
            self.update_ledger()
            return self.ledger.violations()

    @contextmanager
    def destroying_records(self) -> Iterator[None]:
        """Note which rows have lost their records in the block."""
        with self._lock:
            self.update_ledger()
            yield
            time.sleep(2.0)  # a prune that had found its rows before may still delete them
            rows, self._next_offsets = self._rows(), {}
            records: list[tuple[str, float]] = []

            def read_all() -> bool:
                with suppress(KafkaException):
                    records.extend(self._read(self._next_offsets))
                    return True
                return False

            until(read_all, "Kafka answers")
            for event_id, timestamp in records:
                self.ledger.note_record(event_id, timestamp)
            self.ledger.note_destroyed(rows - {event_id for event_id, _ in records})

    def delete_undelivered(self, *, before: float) -> None:
        """Delete the rows of the events that are absent, as a clean-up job of the application would."""
        with self._lock:
            self.update_ledger()
            ids = self.ledger.absent(before=before)
            for event_id in ids:
                self.ledger.events[event_id].deleted_by_fault = True
            self.sql(on_purpose("DELETE FROM {table} WHERE id = ANY (%s::uuid[])"), ids)

    def _rows(self) -> set[str]:
        with self.database.connect() as conn:
            return {event_id for (event_id,) in conn.execute("SELECT id::text FROM outbox")}

    def _read(self, offsets: dict[tuple[str, int], int]) -> Iterator[tuple[str, float]]:
        """Yield id and timestamp of the records from `offsets` on, and move these. Raises KafkaException."""
        settings = {"bootstrap.servers": self.stack.kafka, "group.id": "ledger", "log_level": 0}
        options = {"enable.partition.eof": True, "auto.offset.reset": "earliest", "fetch.wait.max.ms": 10}
        with closing(Consumer({**settings, **options, "enable.auto.commit": False})) as consumer:
            topics = consumer.list_topics(timeout=2.0).topics
            ours = (name for name in topics if name.startswith(f"{self.name}.event."))
            unread = {(name, number) for name in ours for number in topics[name].partitions}
            consumer.assign(
                [TopicPartition(*place, offsets.get(place, OFFSET_BEGINNING)) for place in unread]
            )
            while unread:
                record = consumer.poll(10.0)
                error = KafkaError(KafkaError._TIMED_OUT) if record is None else record.error()
                if record is None or (error is not None and error.code() != KafkaError._PARTITION_EOF):
                    raise KafkaException(error)
                place = (record.topic() or "", record.partition() or 0)
                if error is not None:
                    unread.discard(place)
                    continue
                offsets[place] = (record.offset() or 0) + 1
                event_id = dict(record.headers() or [])["id"]
                assert isinstance(event_id, bytes)
                yield event_id.decode(), record.timestamp()[1] / 1000

    # -- the watch

    def start_watch(self) -> None:
        self.serve("watch", "--no-history", "--serve", f":{self._port}", "--maintenance-every", "5s")

    def stop_watch(self) -> None:
        self.kill("watch")
        self.watch_status = None

    def _ask_watch(self) -> None:
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self._port}/status.json", timeout=5) as answer:
                status = json.load(answer)
        except (OSError, HTTPException):  # the watch is away, or was killed while it answered
            return
        if "at" in status and status["at"] != (self.watch_status or {}).get("at"):
            self.ledger.statuses.append(status)
            self.watch_status = status

    # -- the operator

    def repair(self, *, late: bool = False) -> bool:
        """Follow the steps that `status` prints, until it and the watch say healthy and the ledger agrees.

        With `late`, the steps are also kept for `paste_late`, and a write-off is only kept. Returns whether
        the pipeline is repaired.
        """
        began = time.time()
        verdict, since, steps = "", began, 0
        while time.time() - began < 2 * PATIENCE_SECONDS:
            status = self.status()
            self.ledger.statuses.append(status)
            if status["verdict"] != verdict:
                verdict, since = status["verdict"], time.time()
                print(f"{time.strftime('%X')} {verdict}: {status['cause']}")
            if self._is_repaired(status, began):
                return True
            commands = status["next_step"]["commands"]
            if verdict == "connector_flapping":  # about the restarts of earlier repairs
                self.forget()
            elif late and any(" write-off " in command for command in commands):
                self._kept.append(status)
                return False
            elif status["severity"] != "ok" and commands and time.time() - since > STEADY_SECONDS:
                steps += 1
                assert steps <= MOST_STEPS, f"the printed steps do not end: {status}"
                self._follow(status)
                self._kept += [status] if late else []
                since = time.time()
            time.sleep(0.5)
        raise AssertionError(f"not repaired: {status}; absent: {self.ledger.absent(before=began)[:5]}")

    def _is_repaired(self, status: dict[str, Any], since: float) -> bool:
        watch = self.watch_status
        if status["verdict"] not in HEALTHY or watch is None or watch["at"] < since:
            return False
        if watch["verdict"] == "connector_flapping":  # it would hide `healthy` for ten minutes
            self.stop_watch()
            self.start_watch()
        if watch["verdict"] not in HEALTHY or watch["reconciliation"]["compared_until"] < since:
            return False
        with self._lock:
            self.update_ledger()
            return not self.ledger.absent(before=since)

    def paste_late(self) -> None:
        """Paste the steps that were kept. By now they may fail or be refused, but must do no harm."""
        while self._kept:
            self._follow(self._kept.pop(0), late=True)

    def _follow(self, status: dict[str, Any], *, late: bool = False) -> None:
        for command in status["next_step"]["commands"]:
            words = shlex.split(command)
            name = words[3] if words[0] == "outboxctl" else words[0]
            self.steps[f"{name} (late)" if late else name] += 1
            exits: tuple[int, ...] = tuple(ExitCode) if late else (ExitCode.WARNING,)
            if name == "recover" and self.lacks_deleted_events():
                exits += (ExitCode.CRITICAL,)  # its audit still misses the events that have no row
            if name == "write-off":
                self._write_off(status, command, (*exits, ExitCode.REFUSED))
            else:
                assert "Traceback" not in self.paste([command], also_exits=exits)

    def lacks_deleted_events(self) -> bool:
        """Return whether events whose rows a fault has deleted are still to be written off."""
        with self._lock:
            absent = self.ledger.absent(before=time.time())
            return any(self.ledger.events[event_id].deleted_by_fault for event_id in absent)

    def _write_off(self, status: dict[str, Any], command: str, exits: tuple[int, ...]) -> None:
        stored = "SELECT event_id FROM {table}_write_off"
        before, pasted_at = set(self.sql(stored)), time.time()
        said = self.paste([command], also_exits=exits)
        print(said)
        assert "Traceback" not in said
        ids = {event_id for (event_id,) in set(self.sql(stored)) - before}
        if ids or re.search(r"(events|gaps?) written off", said):
            with self._lock:
                self.update_ledger()
                self.ledger.note_write_off(status, ids, pasted_at)
