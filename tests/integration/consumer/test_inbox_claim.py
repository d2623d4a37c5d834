"""claim() alone, on anybody's connection: the statement that makes a second delivery find nothing."""

from __future__ import annotations

import asyncio
import random
import re
import threading
from collections.abc import Callable
from datetime import date
from typing import Any, TypeAlias
from uuid import UUID, uuid4

import psycopg
import pytest
from psycopg import sql as composing
from psycopg.pq import ExecStatus
from psycopg.rows import dict_row
from uuid_utils.compat import uuid7

from fixtures.stack import Database, Stack
from outbox_connectors.shared.postgres.statements import variants
from outbox_consumers import DurableInbox, Job, claim, claim_async, durable, sql
from outbox_consumers.errors import InboxUnusable, UsageError
from outbox_consumers.inbox import schema
from outbox_consumers.inbox.sampling import BlockSample

NewDatabase: TypeAlias = Callable[[Stack], Database]
# The others are in durable/test_sql.py.
NAMES = sorted(
    name
    for name in variants(sql.__name__)
    if not name.startswith(("durable_", "parked_", "rename_", "webhook_", "account_", "unknown_types_"))
)


@pytest.fixture
def inbox(database: Database) -> Database:
    with database.connect() as conn:
        schema.apply(conn, schema.steps())
    return database


@pytest.mark.core
def test_a_custom_loop_using_claim_handles_each_event_once(inbox: Database) -> None:
    deliveries = [uuid7() for _ in range(100)]
    deliveries += random.Random(1).sample(deliveries, 60)
    handled: list[UUID] = []
    with inbox.connect() as conn:
        for event_id in deliveries:
            with conn.transaction():
                if event_id in claim(conn, "billing", [event_id]):
                    handled.append(event_id)
    assert handled == deliveries[:100]


def test_claim_deduplicates_webhook_deliveries_by_their_text_id(inbox: Database) -> None:
    def webhook(request: dict[str, str]) -> str:
        with psycopg.connect(inbox.conninfo) as conn:
            if not claim(conn, "webhook", [request["delivery"]]):
                return "seen before"
            return "done"

    assert [webhook({"delivery": "evt_17"}) for _ in range(2)] == ["done", "seen before"]
    assert webhook({"delivery": "evt_18"}) == "done"


def test_claim_returns_only_the_ids_not_seen_before(inbox: Database) -> None:
    ids = [uuid4() for _ in range(5)]
    with inbox.connect() as conn, conn.transaction():
        assert claim(conn, "billing", ids[:2]) == set(ids[:2])
        assert claim(conn, "billing", ids + ids) == set(ids[2:])
        assert claim(conn, "billing", ids) == set()
        assert claim(conn, "billing", []) == set()
        assert claim(conn, "shipping", ids) == set(ids)


def test_a_rolled_back_claim_can_be_claimed_again(inbox: Database) -> None:
    event_id = uuid7()
    with inbox.connect() as conn:
        with conn.transaction(force_rollback=True):
            assert claim(conn, "billing", [event_id])
        with conn.transaction():
            assert claim(conn, "billing", [event_id]) == {event_id}


@pytest.mark.core
def test_a_concurrent_claim_of_the_same_id_waits_for_the_first_transaction(inbox: Database) -> None:
    """The unique index is the lock: commit makes the other one a duplicate, rollback makes it the owner."""
    for outcome, expected in (("commit", 0), ("rollback", 1)):
        event_id = uuid7()
        claimed: list[int] = []

        def second(event_id: UUID = event_id, claimed: list[int] = claimed) -> None:
            with inbox.connect() as conn, conn.transaction():
                claimed.append(len(claim(conn, "billing", [event_id])))

        with psycopg.connect(inbox.conninfo) as first:
            claim(first, "billing", [event_id])
            thread = threading.Thread(target=second)
            thread.start()
            thread.join(0.2)
            assert claimed == []
            getattr(first, outcome)()
            thread.join()
        assert claimed == [expected]


def test_concurrent_claim_calls_with_overlapping_event_ids_never_deadlock(inbox: Database) -> None:
    ids = [uuid4() for _ in range(200)]
    failures: list[Exception] = []
    fresh: list[int] = []

    def worker(seed: int) -> None:
        chance = random.Random(seed)
        with inbox.connect() as conn:
            for consumer in range(15):
                try:
                    with conn.transaction():
                        fresh.append(len(claim(conn, f"c{consumer}", chance.sample(ids, 150))))
                except psycopg.Error as error:
                    failures.append(error)

    threads = [threading.Thread(target=worker, args=(seed,)) for seed in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert failures == []
    assert sum(fresh) <= 15 * 200


def test_claim_works_with_custom_row_and_cursor_factories(inbox: Database) -> None:
    event_id = uuid7()
    with psycopg.connect(
        inbox.conninfo, row_factory=dict_row, cursor_factory=psycopg.ClientCursor[Any]
    ) as conn:
        assert claim(conn, "billing", [event_id]) == {event_id}


def test_claim_works_in_psycopg_pipeline_mode(inbox: Database) -> None:
    event_id = uuid7()
    with psycopg.connect(inbox.conninfo) as conn, conn.pipeline():
        assert claim(conn, "billing", [event_id]) == {event_id}


def test_async_claim_returns_an_event_id_only_the_first_time(inbox: Database) -> None:
    event_id = uuid7()

    async def twice() -> list[int]:
        async with await psycopg.AsyncConnection.connect(inbox.conninfo) as conn:
            return [len(await claim_async(conn, "billing", [event_id])) for _ in range(2)]

    assert asyncio.run(twice()) == [1, 0]


def test_claim_outside_a_transaction_is_rejected(inbox: Database) -> None:
    with inbox.connect() as conn, pytest.raises(UsageError, match="outside a transaction"):
        claim(conn, "billing", [uuid7()])


def test_claim_without_an_inbox_table_suggests_running_inbox_init(database: Database) -> None:
    with (
        psycopg.connect(database.conninfo) as conn,
        pytest.raises(InboxUnusable, match="outboxctl inbox init"),
    ):
        claim(conn, "billing", [uuid7()])


@pytest.mark.parametrize("scope", ["", "orders"])
def test_claim_treats_uuid_string_and_bytes_forms_of_an_id_as_the_same_event(
    database: Database, scope: str
) -> None:
    one = uuid7()
    forms: list[Any] = [one, str(one), str(one).encode(), one.hex, str(one).upper()]
    with database.connect() as conn, conn.transaction():
        schema.apply(conn, schema.steps())
        for number, form in enumerate(forms):
            assert claim(conn, f"c{number}", form, scope=scope) == {form}
            assert claim(conn, f"c{number}", iter(forms), scope=scope) == set()
        assert claim(conn, "billing", "Łódź 17", scope=scope) == {"Łódź 17"}
        assert claim(conn, "billing", ["Łódź 17".encode()], scope=scope) == set()
        wrong: Any
        for wrong in (
            None,
            17,
            [17],
            [None],
            [[one]],
            {"id": one},
            bytearray(b"17"),
            [("id", b"17")],
            one.bytes,
        ):
            with pytest.raises(TypeError, match="claim"):
                claim(conn, "billing", wrong, scope=scope)


def test_a_failed_bulk_job_insert_does_not_mark_its_job_ids_as_seen(database: Database) -> None:
    jobs, ids = DurableInbox("billing"), [uuid7(), uuid7()]
    with database.connect() as conn, conn.transaction():
        schema.apply(conn, schema.steps() + durable.steps())
        with pytest.raises(UsageError, match="cannot be written as JSON"):
            jobs.put_many(conn, [Job("Placed", id=ids[0]), Job("Placed", object(), id=ids[1])])
        assert [jobs.put(conn, "Placed", id=one) for one in ids] == [True, True]


def test_claim_works_with_an_inbox_in_a_schema_that_needs_quoting(database: Database) -> None:
    event_id = uuid7()
    with database.connect() as conn:
        conn.execute('CREATE SCHEMA "Odd one"')
        schema.apply(conn, schema.steps("Odd one.in.box"))
        tables = [f"Odd one.in.box{end}" for end in ("", "_dead_letter", "_job", "_journal", "_group")]
        assert schema.find_missing_tables(conn, [*tables, "inbox"]) == ("inbox",)
        with conn.transaction():
            assert claim(conn, "billing", [event_id], table="Odd one.in.box") == {event_id}


@pytest.mark.matrix
def test_inbox_setup_and_claim_work_on_every_postgresql_version(
    new_database: NewDatabase, server: Stack
) -> None:
    with new_database(server).connect() as conn:
        for _ in range(2):
            schema.apply(conn, schema.steps(roles=["postgres"]))
        event_id = uuid7()
        with conn.transaction():
            assert claim(conn, "billing", [event_id]) == {event_id}
            assert claim(conn, "billing", [event_id]) == set()


@pytest.mark.matrix
def test_inbox_sql_statements_are_valid_on_every_postgresql_version(
    new_database: NewDatabase, server: Stack
) -> None:
    with new_database(server).connect() as conn:
        schema.apply(conn, schema.steps(daily_from=date(2026, 1, 1)))
        conn.execute("ALTER TABLE inbox_group ADD rewind_to timestamptz")  # as in an upgraded inbox
        refused = {name: reason for name in NAMES if (reason := refusal(conn, name))}
    assert refused.keys() == {"server_run"}, refused  # an expression, which is part of save_positions


def refusal(conn: psycopg.Connection, name: str) -> str:
    """Let the server parse and analyse a statement, and give what it has against it."""
    parts = {
        "partition": sql.table("inbox_default"),
        "partition_name": composing.Literal("inbox_default"),
        "inbox_name": composing.Literal("inbox"),
        "first": composing.Literal("00000000-0000-0000-0000-000000000000"),
        "behind": composing.Literal("00000000-0000-0000-0000-000000000001"),
        "role": sql.role("postgres"),
        "table": sql.table("inbox"),
        "policy": composing.Identifier("own_rows"),
        "index": composing.Identifier("an_index"),
        "consumers": composing.Literal("billing"),
        "number": composing.DEFAULT,
        "server_run": sql.server_run("inbox"),
        "column": composing.Identifier("a_column"),
        "definition": composing.SQL("text"),
        "table_name": composing.Literal("inbox"),
        "column_name": composing.Literal("a_column"),
        "sample": BlockSample(1).clause,
        "concurrently": composing.SQL("CONCURRENTLY"),
        "find": composing.SQL("SELECT"),
        "create": composing.SQL("NULL"),
        "remove": composing.SQL("SELECT"),
        "failure": composing.Literal("x"),
        **dict.fromkeys(("parked", "parked_name", "job_name", "suffix"), composing.Literal("x")),
        **dict.fromkeys(("group_name", "position_name", "name"), composing.Literal("x")),
    }
    text = sql.compose(name, "inbox", **parts).decode()
    numbers: dict[str, int] = {}
    numbered = re.sub(r"%\((\w+)\)s", lambda m: f"${numbers.setdefault(m[1], len(numbers) + 1)}", text)
    result = conn.pgconn.prepare(b"", numbered.encode())
    return "" if result.status == ExecStatus.COMMAND_OK else result.error_message.decode()
