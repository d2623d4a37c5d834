"""The relay does not read dead rows again and again, and never overlooks one that commits late.

Mostly sessions of the relay without Kafka. The queue in fast motion runs for longer in `make soak`.
"""

from __future__ import annotations

import json
import os
import random
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from threading import Event
from typing import Any

import psycopg
import pytest
from psycopg.rows import TupleRow

from fixtures.relay import NewRelayed, Relayed
from outbox_connectors.record import Row
from outbox_pipeline import outbox, relay
from outbox_pipeline.relay import dead_letters, scan_start, worker
from outbox_pipeline.relay.scan_start import Horizon, ScanStarts
from outbox_pipeline.relay.settings import LAST_POSITION
from outbox_pipeline.relay.worker_session import RelaySession
from support.run_length import sized

HOURS = sized(6, 24)
EVENTS = sized(1000, 20_000)
STRIPES = 2
TYPES = ("order", "invoice")


class Reader:
    """A worker's session that publishes nowhere: what it read counts as published."""

    def __init__(self, relayed: Relayed) -> None:
        self.session = RelaySession.open(relayed.definition, STRIPES)
        self.published: dict[int, list[str]] = {}
        self.last: dict[int, int] = {}
        for stripe in range(STRIPES):
            assert self.session.try_lock_stripe(stripe)
            self.last[stripe] = self.session.take_over(stripe)[0]

    def read(self, limit: int = 1000, held_types: Collection[str] = ()) -> list[Row]:
        """Clear away the last batches and read the next."""
        found: list[Row] = []
        self.session.take_notifications()
        for stripe in range(STRIPES):
            n = self.last[stripe] + 1
            rows, _ = self.session.take_next_rows(
                stripe, n, limit, published=self.published.get(stripe, ()), held_types=held_types
            )
            self.published[stripe] = [row.id for row in rows]
            self.last[stripe] += bool(rows)
            found += rows
        return found

    def lift(self, *waiting_types: str) -> None:
        self.session.raise_scan_starts(dict.fromkeys(range(STRIPES), frozenset(waiting_types)), now=0.0)

    def start(self) -> int:
        return max(self.session.starts.of(stripe) for stripe in range(STRIPES))


@pytest.fixture
def relayed(new_relayed: NewRelayed) -> Relayed:
    return new_relayed(STRIPES)


@pytest.fixture
def reader(relayed: Relayed) -> Iterator[Reader]:
    made = Reader(relayed)
    with closing(made.session):
        yield made


def add(conn: psycopg.Connection[TupleRow], relayed: Relayed, count: int = 1) -> None:
    with conn.cursor():
        outbox.add_many(
            conn, relayed.events(f"k{number % 7}" for number in range(count)), allow_autocommit=True
        )


def numbers(rows: list[Row]) -> set[str]:
    return {row.id for row in rows}


def test_the_relay_scan_position_does_not_advance_past_an_uncommitted_row(
    relayed: Relayed, reader: Reader
) -> None:
    with relayed.connect() as conn, psycopg.connect(relayed.site.database.conninfo) as late:
        add(late, relayed)
        late_one = set(relayed.written)
        add(conn, relayed, 100)
        assert len(reader.read()) == 100
        for _ in range(3):
            reader.read()
            reader.lift()
        assert reader.start() == 0
        late.commit()
        assert numbers(reader.read()) == late_one
        reader.read()
        reader.lift()
        reader.lift()
        assert reader.start() == 102


def test_the_relay_misses_no_row_when_transactions_commit_in_random_order(
    relayed: Relayed, reader: Reader
) -> None:
    """Writers open, write, commit, roll back and prepare in random order; the scan starts rise meanwhile."""
    seed = int(os.environ.get("OUTBOX_SEED", random.randrange(2**32)))
    print(f"OUTBOX_SEED={seed} repeats it")
    rng = random.Random(seed)
    lifted, seen = 0, set[str]()
    with ExitStack() as stack:
        writers = [stack.enter_context(psycopg.connect(relayed.site.database.conninfo)) for _ in range(5)]
        open_rows: list[list[str]] = [[] for _ in writers]
        for _ in range(600):
            at = rng.randrange(len(writers))
            conn, mine = writers[at], open_rows[at]
            action = rng.random()
            if action < 0.5:
                event = relayed.events([f"k{rng.randrange(9)}"], aggregate_type=rng.choice(TYPES))[0]
                outbox.add_many(conn, [event])
                mine.append(str(event.id))
            elif action < 0.7:
                conn.commit()
                mine.clear()
            elif action < 0.75:
                conn.rollback()
                for event_id in mine:
                    del relayed.written[event_id]
                mine.clear()
            elif action < 0.9:
                found = numbers(reader.read(rng.choice((1, 5, 100)), rng.sample(TYPES, rng.randrange(2))))
                assert not found & seen
                seen |= found
            else:
                before = reader.start()
                reader.lift(*rng.sample(TYPES, rng.choice((0, 0, 1))))
                lifted += reader.start() > before
        for conn in writers:
            conn.commit()
        while found := numbers(reader.read()):
            assert not found & seen
            seen |= found
    assert seen == relayed.written.keys()
    assert lifted > 0


@pytest.mark.parametrize("blocking", [True, False])
def test_the_relay_picks_up_a_retried_dead_letter_in_its_next_read(
    relayed: Relayed, reader: Reader, blocking: bool
) -> None:
    with relayed.connect() as conn:
        add(conn, relayed, 7)
        first, *_ = reader.read()
        reader.session.add_dead_letter(first, "a test", attempts=1, blocks=blocking)
        add(conn, relayed, 50)
        for _ in range(3):
            reader.read()
            reader.lift()
        assert reader.start() == 58, "the other stripe's start has moved on"
        assert dead_letters.retry(conn, relayed.definition, [first.id]) == 1
    # Without a look at notifications, as when the retry commits just before the read.
    read = [
        row.id
        for stripe in range(STRIPES)
        for row in reader.session.take_next_rows(stripe, 99, 100, published=(), held_types=())[0]
    ]
    assert (read[0], len(read) > 1) == (first.id, blocking)


def test_the_relay_skips_rows_of_a_blocked_aggregate_type_until_it_is_retried(
    relayed: Relayed, reader: Reader
) -> None:
    relayed.write(3000, aggregate_type="invoice")
    invoices = set(relayed.written)
    reader.lift("invoice")
    reader.lift("invoice")
    relayed.write(10)

    counted = "SELECT pg_stat_get_xact_tuples_returned('public.outbox_relay_order'::regclass)"
    with reader.session.conn.transaction():
        [(before,)] = reader.session.conn.execute(counted)
        assert reader.session.read_waiting_stripes(range(STRIPES), ["invoice"])
        assert numbers(reader.read(held_types=["invoice", "payment"])) == relayed.written.keys() - invoices
        [(after,)] = reader.session.conn.execute(counted)
    assert 0 < after - before < 100

    assert reader.read(held_types=["invoice"]) == []
    assert reader.session.read_waiting_stripes(range(STRIPES), ["payment"])
    reader.lift("payment")
    assert numbers(reader.read(3000, held_types=["payment"])) == invoices


def test_an_idle_relay_finds_new_rows_after_the_position_sequence_restarts(
    relayed: Relayed, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scan_start, "FORGET_SECONDS", 2.0)
    monkeypatch.setattr(worker, "RAISE_SECONDS", 0.0)
    monkeypatch.setattr(worker, "RAISE_ROWS", 1)
    stop = Event()
    with ThreadPoolExecutor() as pool, ExitStack() as stack, relayed.connect() as conn:
        stack.callback(stop.set)
        pool.submit(relay.run, relayed.definition, relay.RelaySettings(), on_progress=print, stop=stop)
        for _ in range(3):
            add(conn, relayed, 50)
            relayed.await_left(0)

        conn.execute("ALTER TABLE outbox ALTER position RESTART")
        add(conn, relayed, 7)
        relayed.await_left(0)
    assert relayed.ledger().clean


def test_the_relay_does_not_scan_dead_letters_of_unrelated_aggregates(
    relayed: Relayed, reader: Reader
) -> None:
    with relayed.connect() as conn:
        conn.execute(
            "INSERT INTO outbox_dead_letter "
            "(id, aggregate_type, aggregate_id, position, cause, attempts, blocks) "
            "SELECT gen_random_uuid(), 'invoice', n, -n, '', 1, true FROM generate_series(1, 20000) AS n"
        )
        conn.execute("ANALYZE outbox_dead_letter")
        add(conn, relayed, 100)
    counted = (
        "SELECT pg_stat_get_xact_tuples_returned('public.outbox_dead_letter'::regclass)"
        " + pg_stat_get_xact_tuples_returned('public.outbox_dead_letter_blocks'::regclass)"
    )
    with reader.session.conn.transaction():
        assert reader.session.read_waiting_stripes(range(STRIPES), ())
        assert len(reader.read()) == 100
        [(tuples,)] = reader.session.conn.execute(counted)
    assert tuples < 1000


@pytest.fixture
def blocks(relayed: Relayed, reader: Reader) -> Callable[[bool], int]:
    """Count the blocks that the query for waiting rows reads, with or without the scan starts."""

    def touched(with_starts: bool) -> int:
        session = reader.session
        query = session._statement("relay_read_waiting_stripes")
        starts = [session.starts.of(stripe) if with_starts else 0 for stripe in range(STRIPES)]
        values: Mapping[str, Any] = {
            "stripes": list(range(STRIPES)),
            "starts": starts,
            "held_types": [],
            "until": LAST_POSITION,
        }
        explain = b"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) "
        row = session.conn.execute(explain + query, values).fetchone()
        assert row is not None
        plan = (row[0] if isinstance(row[0], list) else json.loads(row[0]))[0]["Plan"]
        return int(plan["Shared Hit Blocks"]) + int(plan["Shared Read Blocks"])

    return touched


def test_relay_reads_stay_cheap_while_an_old_snapshot_blocks_vacuum(
    relayed: Relayed, reader: Reader, blocks: Callable[[bool], int]
) -> None:
    """Hours of events; in the middle somebody looks at the table and does not end the transaction."""
    sizes: list[int] = []
    with relayed.connect() as conn, psycopg.connect(relayed.site.database.conninfo) as forgotten:
        # The vacuum below comes once an hour; another one in the middle would make that hour's table smaller.
        conn.execute("ALTER TABLE outbox SET (autovacuum_enabled = false)")
        for hour in range(HOURS):
            if hour == HOURS // 2:
                forgotten.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
                forgotten.execute("SELECT count(*) FROM outbox")
            if hour == HOURS // 2 + 2:
                assert blocks(False) > 10 * blocks(True)  # what it is good for
                forgotten.rollback()
            touched = []
            for _ in range(EVENTS // 100):
                add(conn, relayed, 100)
                assert len(reader.read()) == 100
                reader.lift()
                touched.append(blocks(True))
            conn.execute("VACUUM outbox, outbox_relay_batch")  # as the server does by itself
            row = conn.execute("SELECT pg_table_size('outbox'), pg_indexes_size('outbox')").fetchone()
            assert row is not None
            print(
                f"hour {hour}: table {row[0]:,} B, indexes {row[1]:,} B, at most {max(touched)} blocks a look"
            )
            sizes.append(row[0])
            assert max(touched) < 100
        assert max(sizes[: HOURS // 2]) <= 2 * sizes[0]  # no hour leaves anything
        assert reader.read() == []
        conn.execute("VACUUM outbox")
        row = conn.execute("SELECT pg_table_size('outbox')").fetchone()
    assert row is not None
    assert row[0] <= max(sizes[: HOURS // 2])  # and it recovers by itself


def test_the_relay_scans_from_the_beginning_if_the_sequence_caches_values() -> None:
    starts = ScanStarts()
    for at in range(3):
        assert starts.settled(Horizon(None, frozenset()), 1000.0 + at) is None


def test_the_relay_periodically_scans_the_outbox_from_the_beginning_again() -> None:
    starts = ScanStarts()
    assert starts.settled(Horizon(10, frozenset({"3/1"})), 100.0) is None
    assert starts.settled(Horizon(12, frozenset({"3/1"})), 101.0) is None
    assert starts.settled(Horizon(14, frozenset({"3/2"})), 102.0) == 10
    starts.raise_to({0: 11}, frozenset())
    assert starts.settled(Horizon(20, frozenset()), 103.0) == 14
    starts.expire(161.0)
    assert starts.of(0) == 11
    starts.expire(162.0)
    assert starts.of(0) == 0
    assert starts.settled(Horizon(21, frozenset()), 163.0) is None
