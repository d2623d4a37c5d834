"""A writer at one end of a pipeline, a consumer at the other, and the ledger from commit to effect."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from enum import StrEnum
from pathlib import Path
from typing import Any

import psycopg
from psycopg import sql

from fixtures.stack import Database, Stack
from support.counting_writer import Writer
from support.harness import PROGRAM, Pipeline, Site, overlaid, site_document
from support.kafka_tools import kafka_tools
from support.ledger import Ledger
from support.run_length import sized
from support.secret_files import from_file
from support.waiting import PATIENCE_SECONDS, until, until_count

PROGRAMS = Path(__file__).parents[1] / "programs"
EFFECT_TABLE = (
    "CREATE TABLE effect (seq bigint GENERATED ALWAYS AS IDENTITY, event_id uuid NOT NULL,"
    " aggregate_id text NOT NULL, n int NOT NULL, applied_at timestamptz DEFAULT clock_timestamp())"
)
STALL_SECONDS = 20.0  # the operator of a pipeline with transactions looks at its status after this time


class Publisher(StrEnum):
    CONNECTOR = "connector"
    RELAY = "relay"


def create_database(stack: Stack, name: str) -> Database:
    """Create a database on a stack that is reset afterwards."""
    with psycopg.connect(stack.conninfo(), autocommit=True) as conn:
        conn.execute(sql.SQL("CREATE DATABASE {}").format(sql.Identifier(name)))
    return Database(name, stack.conninfo(name), stack)


def define_pipeline(database: Database, folder: Path, **sections: Mapping[str, Any]) -> Pipeline:
    """Define a pipeline that is named like its database, for the events of `counting_writer.Writer`."""
    document = site_document(database.name, database, database.server.environ["OUTBOX_CDC_PASSWORD"])
    document = overlaid(document, {"outbox": {"writers": []}, "kafka": {"aggregates": {"count": {}}}})
    return Pipeline(Site(database, overlaid(document, sections)), folder)


class Workload:
    """Runs a consumer, and a relay or a heartbeat sender. None of them may exit by itself.

    Without a `publisher`, the test provisions the pipeline and runs its publisher.
    """

    def __init__(
        self,
        pipeline: Pipeline,
        publisher: Publisher | None = None,
        *,
        rate: int,
        transactions: bool = False,
        aggregate_type: str = "count",
        per_transaction: int = 1,
    ) -> None:
        # A copy, so that the test's own commands do not get the consumer's variables.
        self.pipeline = pipeline.changed(**({"connect": {"exactly_once": True}} if transactions else {}))
        self.publisher, self.transactions = publisher, transactions
        self.database, self.name = pipeline.database, pipeline.database.name
        self.definition = self.pipeline.definition
        self.effects = self.database  # the consumer's
        self.writer = Writer(self.database.conninfo, rate, aggregate_type, per_transaction)
        self.followed: list[str] = []  # the verdicts whose steps were needed

    @contextmanager
    def running(self) -> Iterator[Workload]:
        """Provision the pipeline and start its processes, but not its writer."""
        pipeline = self.pipeline
        pipeline.variables = {
            "PATH": f"{pipeline.folder / 'bin'}:{PROGRAM.parent}:{os.environ['PATH']}",
            "OUTBOX_KAFKA_BOOTSTRAP": pipeline.stack.kafka,
            "LEDGER_DSN": self.effects.conninfo,
            "LEDGER_GROUP": self.definition.pipeline,
            "LEDGER_TOPIC": self.definition.kafka.topic_of(self.writer.aggregate_type),
            "PYTHONPATH": str(PROGRAMS),
        }
        is_relayed = self.publisher is Publisher.RELAY
        if self.publisher is not None:
            pipeline.succeed(*(("relay", "--init") if is_relayed else ("apply", "--no-wait")))
        pipeline.succeed("inbox", "init", "--dsn", from_file(self.effects.conninfo))
        with self.effects.connect() as conn:
            conn.execute(EFFECT_TABLE)
        if self.transactions:
            kafka_tools(pipeline.folder / "bin", pipeline.stack.name)

        try:
            self.start_consumer()
            if self.publisher is not None:
                pipeline.serve(*(("relay",) if is_relayed else ("watch", "--heartbeat-only")))
            yield self
        finally:
            self.writer.stopped.set()
            pipeline.kill()

    def start_consumer(self) -> None:
        self.pipeline.serve("consume", "ledger_consumer:app")

    def ledger(self, written: Iterable[str] | None = None) -> Ledger:
        """Compare the effects with the events that the writer has committed, or with `written`."""
        ids = dict.fromkeys(self.writer.committed.copy() if written is None else written)
        with self.effects.connect() as conn:
            effects = conn.execute("SELECT event_id::text, aggregate_id, n FROM effect ORDER BY seq")
            return Ledger.of_effects(ids, effects)

    def count_applied(self) -> int:
        with self.effects.connect() as conn:
            [(count,)] = conn.execute("SELECT count(DISTINCT event_id) FROM effect")
        return count

    def check_audit(self, *, may_repeat: bool) -> None:
        """Check that each write succeeded and took effect once and in order, and that `audit` agrees."""
        written = len(self.writer.committed)
        until_count(self.count_applied, written, "applied events", pause_seconds=sized(0.5, 5.0))
        inbox, settle = from_file(self.effects.conninfo), f"--settle={PATIENCE_SECONDS}"
        books, ledger = (
            self.pipeline.run("--json", "audit", "--inbox", inbox, settle).document(),
            self.ledger(),
        )
        print(f"{ledger}; audit: delivered {books['delivered']:,}  duplicated {books['duplicated']}")

        assert (ledger.clean, self.writer.outages) == (True, 0), ledger
        assert (books["written"], books["missing_count"], books["unexpected"]) == (written, 0, 0)
        assert books["applied"] == books["account"]["events"]
        if not may_repeat:  # a killed Connect sends again what it had not confirmed; the inbox drops that
            assert books["duplicated"] == 0

    def await_effects(self) -> None:
        """Wait until every event that is committed now has taken effect, and check that none did so twice.

        Only a pipeline with transactions may need help: the steps of a critical `status` are then followed.
        Republished events arrive after newer ones, so the order is checked only until that has happened.
        """
        written, stalled_at = self.ledger().missing_ids, time.monotonic() + STALL_SECONDS

        def is_complete() -> bool:
            exited = [name for one, name in self.pipeline.services.items() if one.poll() is not None]
            assert not exited, f"see the logs in {self.pipeline.folder}"
            return not written & self.ledger().missing_ids

        def is_complete_or_was_helped() -> bool:
            return is_complete() or (self.transactions and time.monotonic() > stalled_at and self._help())

        for _ in range(5):  # one step can reveal another fault
            until(is_complete_or_was_helped, f"the effects of {self.name}", pause_seconds=1)
            if is_complete():
                break
            stalled_at = time.monotonic() + STALL_SECONDS

        ledger = self.ledger()
        assert (written & ledger.missing_ids, ledger.duplicated) == (set(), 0), self.name
        assert self.followed or not ledger.out_of_order, self.name

    def _help(self) -> bool:
        """Paste the step of `status` if it is critical, and return whether there was one."""
        status = self.pipeline.run("--json", "status").document()
        commands = status["next_step"]["commands"]
        summary = f"{status['verdict']} ({status['severity']}): {status['cause']}"
        print(time.strftime("%X"), f"{self.name}: {self.ledger().missing} missing; {summary}", flush=True)
        if status["severity"] != "critical" or not commands:
            time.sleep(5)
            return False

        self.followed.append(status["verdict"])
        done = self.pipeline.shell(" && ".join(commands), seconds=None)
        print(
            f"{self.name}: the step exits {done.returncode}: {done.stdout.strip() or done.stderr}", flush=True
        )
        return True

    def summary(self) -> str:
        return f"{self.name}: {self.ledger()}; steps followed: {', '.join(self.followed) or 'none'}"
