"""The inbox forgets day by day, never before its topics, and says what it no longer knows."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import psycopg
import pytest
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, ResourceType
from uuid_utils.compat import uuid7

from fixtures.consumer import Bench, partition_inbox, running
from fixtures.stack import Database
from outbox_connectors.shared.postgres import table_locks
from outbox_consumers import Consumer, Policies, claim, inbox_script
from outbox_consumers.errors import InboxUnusable, Stopped
from outbox_consumers.failures import dead_letter
from outbox_consumers.inbox import discard_index, retention, schema
from outbox_consumers.inbox.retention import first_id, is_stale
from outbox_pipeline.cli import main
from support.kafka_admin import administrator
from support.secret_files import from_file
from support.waiting import PATIENCE_SECONDS, until

NOW = datetime.now(UTC)
DAY = timedelta(days=1)


def id_of(moment: datetime) -> UUID:
    """Make an id like a UUIDv7 of that moment."""
    return UUID(int=first_id(moment).int | 7 << 76 | 2 << 62 | uuid4().int >> 80)


def random_id_near(moment: datetime) -> UUID:
    """Make a UUIDv4 that happens to sort among the UUIDv7 ids of that moment."""
    return UUID(int=id_of(moment).int, version=4)


def outboxctl(capsys: pytest.CaptureFixture[str], *arguments: str, code: int = 0) -> str:
    with pytest.raises(SystemExit) as caught:
        main(list(arguments))
    captured = capsys.readouterr()
    assert caught.value.code == code, captured.err
    return captured.out + captured.err if code == 0 else captured.err


def test_inbox_init_does_not_shadow_the_existing_inbox_with_one_in_another_schema(
    database: Database, capsys: pytest.CaptureFixture[str]
) -> None:
    init = ("inbox", "init", "--dsn", from_file(database.conninfo))
    outboxctl(capsys, *init)
    outboxctl(capsys, *init)
    with database.connect() as conn:
        conn.execute("CREATE SCHEMA AUTHORIZATION CURRENT_USER")  # it precedes public in search_path

        assert "pass --table public.inbox" in outboxctl(capsys, *init, code=7)
        outboxctl(capsys, *init, "--table", "public.inbox")
        assert conn.execute("SELECT schemaname FROM pg_tables WHERE tablename = 'inbox'").fetchall() == [
            ("public",)
        ]


@pytest.fixture
def app_module(bench: Bench, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    name = f"app_{bench.topic}"
    (tmp_path / f"{name}.py").write_text(
        "from outbox_consumers import Consumer\n"
        f'app = Consumer("billing", kafka={{"bootstrap.servers": "{bench.server.kafka}"}},'
        f' topics=["{bench.topic}"], dsn="{bench.dsn}")\n'
    )
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    return f"{name}:app"


def set_retention(bench: Bench, milliseconds: int) -> None:
    admin = administrator({"bootstrap.servers": bench.server.kafka})
    values = {"retention.ms": milliseconds, "segment.ms": 86_400_000}
    entries = [ConfigEntry(k, str(v), incremental_operation=AlterConfigOpType.SET) for k, v in values.items()]
    resource = ConfigResource(ResourceType.TOPIC, bench.topic, incremental_configs=entries)
    next(iter(admin.incremental_alter_configs([resource]).values())).result(PATIENCE_SECONDS)


def expire(conn: psycopg.Connection[Any], window: timedelta = 10 * DAY, consumer: str = "billing") -> int:
    todo = retention.plan(retention.read_partitions(conn, "inbox"), NOW, window, [consumer])
    return retention.maintain(conn, "inbox", retention.spare_others(conn, "inbox", todo))


def forget_an_old_id(bench: Bench) -> None:
    """Make the ids from more than 20 days ago stale."""
    then = NOW - 20 * DAY
    with bench.database.connect() as conn:
        conn.execute("INSERT INTO inbox VALUES (%s, 'billing', %s)", (id_of(then), then))
        assert expire(conn) == 1


def test_partitioned_inbox_stores_ids_by_day_and_still_detects_duplicates(bench: Bench) -> None:
    partition_inbox(bench)
    today, random = uuid7(), uuid4()
    with psycopg.connect(bench.dsn) as conn:
        claim(conn, "billing", [today, random])
    where = dict(bench.query("SELECT event_id, tableoid::regclass::text FROM inbox"))
    assert where[today] == f"inbox_p{datetime.now(UTC):%Y%m%d}"
    with psycopg.connect(bench.dsn) as conn:
        assert claim(conn, "billing", [today, random]) == set()


def test_inbox_maintain_creates_future_partitions_and_drops_expired_ones(
    bench: Bench, app_module: str, capsys: pytest.CaptureFixture[str]
) -> None:
    partition_inbox(bench)
    set_retention(bench, 5 * 86_400_000)
    with bench.database.connect() as conn:
        for days in (9, 4):
            conn.execute(retention.create_day_statement("inbox", (NOW - days * DAY).date()))
        with conn.transaction():
            claim(conn, "billing", [id_of(NOW - 9 * DAY), id_of(NOW - 4 * DAY), id_of(NOW), uuid4()])
        conn.execute("UPDATE inbox SET received_at = now() - interval '9 days'")
        conn.execute(f"DROP TABLE inbox_p{NOW + 7 * DAY:%Y%m%d}".encode())
        # These are received now: one in the day that is dropped, one in the day that is created.
        with conn.transaction():
            claim(conn, "shipping", [random_id_near(NOW - 9 * DAY), random_id_near(NOW + 7 * DAY)])
        conn.execute("UPDATE inbox SET discarded_at = now() WHERE consumer = 'shipping'")
    shipping = "SELECT * FROM inbox WHERE consumer = 'shipping' ORDER BY event_id"
    recent = bench.query(shipping)
    dry = json.loads(outboxctl(capsys, "inbox", "maintain", app_module, "--dry-run", "--json"))
    done = json.loads(outboxctl(capsys, "inbox", "maintain", app_module, "--json"))
    assert dry["dropped"] == done["dropped"] == [f"inbox_p{NOW - 9 * DAY:%Y%m%d}"]
    assert done["created"] == [(NOW + 7 * DAY).date().isoformat()]
    assert (done["pruned"], done["window_seconds"]) == (1, 7 * 86_400)  # retention, segment, margin
    assert bench.query("SELECT count(*) FROM inbox WHERE consumer = 'billing'") == [(2,)]
    assert bench.query(shipping) == recent
    assert bench.query("SELECT action FROM inbox_journal") == [("dropped",)] * 2  # the day, and the random id
    again = json.loads(outboxctl(capsys, "inbox", "maintain", app_module, "--json"))
    assert (again["dropped"], again["created"], again["pruned"]) == ([], [], 0)


@pytest.mark.parametrize("printed", [False, True])
def test_rerunning_inbox_init_keeps_the_ids_in_the_default_partition(
    database: Database, capsys: pytest.CaptureFixture[str], printed: bool
) -> None:
    """The ids of days without a partition are in the default partition, where they block its creation."""
    handled = [id_of(NOW), id_of(NOW - 3 * DAY), random_id_near(NOW + DAY)]
    with database.connect() as conn:
        schema.apply(conn, schema.steps(daily_from=(NOW - 20 * DAY).date()))
        with conn.transaction():
            claim(conn, "billing", handled)
        if printed:
            conn.execute(outboxctl(capsys, "inbox", "init", "--partition", "daily", "--sql").encode())
            days = retention.plan(retention.read_partitions(conn, "inbox"), NOW, None, [])
            retention.maintain(conn, "inbox", days)  # the printed SQL names no day
        else:
            schema.apply(conn, schema.steps(daily_from=NOW.date()))
        assert retention.read_window_start(conn, "inbox") == b""
        with conn.transaction():
            assert claim(conn, "billing", handled) == set()
        assert conn.execute("SELECT event_id FROM inbox_default").fetchall() == [(handled[1],)]


def test_events_are_treated_as_expired_once_pruned_from_the_default_inbox_partition(bench: Bench) -> None:
    """That is where the ids of days without a partition go. An id from the future makes nothing stale."""
    partition_inbox(bench)
    old, later, future = id_of(NOW - 20 * DAY), id_of(NOW - 19 * DAY), id_of(NOW + 400 * DAY)
    with bench.database.connect() as conn:
        conn.execute(retention.create_day_statement("inbox", (NOW - 30 * DAY).date()))
        with conn.transaction():
            claim(conn, "billing", [old, future, random_id_near(NOW - 30 * DAY)])
        conn.execute("UPDATE inbox SET received_at = now() - interval '20 days'")
        assert expire(conn, 6 * DAY) == 2  # the third row went with its partition
        window = retention.read_window_start(conn, "inbox")
    assert [retention.is_stale(one.bytes, window) for one in (old, later)] == [True, False]


@pytest.mark.parametrize("rows", [3, retention.MOST_MOVED + 1])
def test_inbox_maintenance_prunes_only_the_ids_of_the_given_consumer(database: Database, rows: int) -> None:
    ids = [uuid4(), *(id_of(NOW - 20 * DAY) for _ in range(rows))]
    with database.connect() as conn:
        schema.apply(conn, schema.steps(daily_from=(NOW - 20 * DAY).date()))
        with conn.transaction():
            claim(conn, "billing", ids)
            claim(conn, "ledger", ids)
        conn.execute("UPDATE inbox SET received_at = now() - interval '20 days'")
        expire(conn)
        assert conn.execute("SELECT consumer, count(*) FROM inbox GROUP BY 1").fetchall() == [
            ("ledger", len(ids))
        ]
        assert retention.read_window_start(conn, "inbox", "ledger") == b""
        assert is_stale(max(ids[1:]).bytes, retention.read_window_start(conn, "inbox", "billing"))
        expire(conn, consumer="ledger")
        assert conn.execute("SELECT count(*) FROM inbox").fetchall() == [(0,)]
        assert (NOW - 20 * DAY).date() not in [p.day for p in retention.read_partitions(conn, "inbox")]


def test_an_id_committed_while_its_inbox_partition_is_being_dropped_is_kept(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    # As if the claim began just after the maintenance had looked for open transactions.
    monkeypatch.setattr(table_locks, "_await_release", lambda *_: None)
    ids = [random_id_near(NOW - 20 * DAY), id_of(NOW - 20 * DAY)]
    with database.connect() as conn, psycopg.connect(database.conninfo) as busy, ThreadPoolExecutor() as pool:
        schema.apply(conn, schema.steps(daily_from=NOW.date()))
        conn.execute(retention.create_day_statement("inbox", (NOW - 20 * DAY).date()))
        claim(busy, "billing", ids)
        done = pool.submit(expire, conn)
        waits = "SELECT FROM pg_locks WHERE NOT granted AND locktype = 'relation'"
        until(lambda: busy.execute(waits).rowcount, "maintenance waiting for the inbox")
        busy.commit()
        done.result()
        assert claim(busy, "billing", ids) == set()


def test_an_event_redelivered_after_its_id_was_pruned_becomes_a_dead_letter(bench: Bench) -> None:
    old = bench.send({"n": 1}, id=id_of(NOW - 20 * DAY))
    bench.flush()
    with running(bench.applying(id_retention="forever")) as app, bench.database.connect() as conn:
        until(lambda: app.counters.processed == 1)
        conn.execute("UPDATE inbox SET received_at = now() - interval '20 days'")
        assert expire(conn) == 1
        bench.send({"n": 1}, id=old)
        # This id is a hash that only looks old, as the time of its event shows.
        headers = {"id": str(id_of(NOW - 99 * DAY)), "event_type": "Placed", "occurred_at": NOW.isoformat()}
        bench.send({"n": 2}, headers=[*headers.items()])
        bench.flush()
        until(lambda: app.counters.processed + app.counters.dead_letters == 3)
    assert bench.effects() == [1, 2]
    assert bench.query("SELECT event_id FROM inbox_dead_letter") == [(old,)]


def test_inbox_pruning_keeps_the_event_id_of_a_dead_letter(bench: Bench) -> None:
    """It may be retried at any time, and is then an event that was handled today."""
    dead = bench.send({}, kind="Unknown", id=uuid4())
    bench.send({"n": 1}, id=uuid4())
    bench.flush()
    with running(bench.applying(policies=Policies(unknown="dead_letter"))) as app:
        until(lambda: app.counters.processed + app.counters.dead_letters == 2)
    with bench.database.connect() as conn:
        conn.execute("UPDATE inbox SET received_at = now() - interval '20 days'")
        assert expire(conn) == 1
    assert bench.query("SELECT event_id FROM inbox WHERE received_at > now() - interval '1 day'") == [(dead,)]


def test_claim_rejects_skips_or_accepts_expired_event_ids_as_configured(database: Database) -> None:
    old, new = id_of(NOW - 30 * DAY), uuid7()
    with database.connect() as conn:
        schema.apply(conn, schema.steps(daily_from=(NOW - 20 * DAY).date()))
        expire(conn)
        with conn.transaction():
            with pytest.raises(Stopped, match=f"event {old} is older than the inbox's retention window"):
                claim(conn, "billing", [old, new])
            assert claim(conn, "billing", [old, new], stale="skip") == {new}
            assert claim(conn, "billing", [old, new], stale="process") == {old}
            assert claim(conn, "billing", old) == set()
            assert claim(conn, "ledger", old) == {old}


def test_an_inbox_retention_shorter_than_the_topic_retention_is_rejected(
    bench: Bench, app_module: str, capsys: pytest.CaptureFixture[str]
) -> None:
    set_retention(bench, 5 * 86_400_000)
    refused = outboxctl(capsys, "inbox", "maintain", app_module, "--retention", "3 days", code=7)
    assert "is too short for topic" in refused
    set_retention(bench, -1)
    assert "forever" in outboxctl(capsys, "inbox", "maintain", app_module, "--retention", "3 days", code=7)
    assert json.loads(outboxctl(capsys, "inbox", "maintain", app_module, "--json"))["window_seconds"] is None


@pytest.mark.parametrize(
    ("stale", "concurrency"), [("dead_letter", 1), ("process", 1), ("skip", 1), ("dead_letter", 4)]
)
def test_events_older_than_inbox_retention_are_applied_skipped_or_dead_lettered_as_set(
    bench: Bench, stale: Any, concurrency: int
) -> None:
    forget_an_old_id(bench)
    old = bench.send({"n": 1}, id=id_of(NOW - 30 * DAY))
    bench.send({"n": 2}, id=uuid4())
    bench.send({"n": 3})
    bench.flush()
    with running(bench.applying(policies=Policies(stale=stale), concurrency=concurrency)) as app:
        until(lambda: sum((app.counters.processed, app.counters.dead_letters, app.counters.duplicates)) == 3)
    assert sorted(bench.effects()) == ([1, 2, 3] if stale == "process" else [2, 3])
    with bench.database.connect() as conn:
        letters = dead_letter.find(conn, dead_letter.DeadLetterFilter(), "inbox")
    assert [letter["event_id"] for letter in letters] == ([old] if stale == "dead_letter" else [])


def send_stale_events(bench: Bench) -> None:
    """Send a stale event twice, then a current one."""
    forget_an_old_id(bench)
    old = bench.send({"n": 1}, id=id_of(NOW - 30 * DAY))
    bench.send({"n": 1}, id=old)
    bench.send({"n": 2})
    bench.flush()


def test_an_event_older_than_the_inbox_retention_is_counted_once_despite_retries(bench: Bench) -> None:
    send_stale_events(bench)
    app = bench.app(policies=Policies(stale="skip"))
    app.handler("Placed")(lambda conn, event: 1 / (event.attempt - 1))
    with running(app):
        until(lambda: app.counters.processed)
    assert (app.counters.stale, app.counters.duplicates, app.counters.rejected) == (1, 2, 0)


def test_inbox_forget_allows_reprocessing_and_records_the_reason(
    bench: Bench, capsys: pytest.CaptureFixture[str]
) -> None:
    with psycopg.connect(bench.dsn) as conn:  # these ids contain no time, so no time range selects them
        claim(conn, "billing", [random_id_near(NOW), UUID(int=2**127, version=5)])
    event_id = bench.send({"n": 1})
    bench.flush()
    app = bench.applying()
    with running(app):
        until(lambda: app.counters.processed == 1)
        base = [
            "inbox",
            "forget",
            "--dsn",
            from_file(bench.dsn),
            "--consumer",
            "billing",
            "--reason",
            "wrong rate",
        ]
        assert "no events are selected" in outboxctl(capsys, *base, code=2)
        assert "1 events would be forgotten" in outboxctl(capsys, *base, "--id", str(event_id), "--dry-run")
        said = outboxctl(capsys, *base, "--since", f"{NOW - DAY:%Y-%m-%d}", "--yes")
        assert "1 events forgotten" in said
        assert "outboxctl replay" in said
        status = outboxctl(capsys, "inbox", "status", "--dsn", from_file(bench.dsn))
        assert status.count("forgotten") == status.count("1 events of billing") == 1
        bench.send({"n": 1}, id=event_id)
        bench.flush()
        until(lambda: app.counters.processed == 2)
    assert bench.effects() == [1, 1]
    assert "wrong rate" in bench.query("SELECT detail FROM inbox_journal")[0][0]


def test_inbox_forget_with_an_empty_id_list_deletes_nothing(bench: Bench) -> None:
    event_id = uuid7()
    with psycopg.connect(bench.dsn) as conn:
        claim(conn, "billing", [event_id])
        assert retention.forget(conn, "inbox", "billing", "the list was empty", ids=[]) == 0
    assert bench.query("SELECT event_id FROM inbox") == [(event_id,)]


def test_inbox_status_shows_consumers_partitions_and_expired_ids(
    bench: Bench, capsys: pytest.CaptureFixture[str]
) -> None:
    assert "PARTITION" not in outboxctl(capsys, "inbox", "status", "--dsn", from_file(bench.dsn))

    partition_inbox(bench)
    with psycopg.connect(bench.dsn) as conn:
        claim(conn, "billing", [uuid7(), uuid7()])
    found = json.loads(outboxctl(capsys, "inbox", "status", "--dsn", from_file(bench.dsn), "--json"))
    assert [(c["consumer"], c["events"]) for c in found["consumers"]] == [("billing", 2)]
    assert len(found["partitions"]) == 10
    assert found["forgotten_before"] is None
    text = outboxctl(capsys, "inbox", "status", "--dsn", from_file(bench.dsn))
    assert "other ids" in text
    assert "expired: nothing yet" in text


def test_inbox_init_reports_objects_as_created_only_on_the_first_run(
    database: Database, capsys: pytest.CaptureFixture[str]
) -> None:
    with database.connect() as conn:
        conn.execute("CREATE SCHEMA mail")
    init = ("inbox", "init", "--durable", "--table", "mail.inbox", "--grant", "postgres")
    assert ": present" not in outboxctl(capsys, *init, "--dsn", from_file(database.conninfo))
    assert "created" not in outboxctl(capsys, *init, "--dsn", from_file(database.conninfo))


@pytest.mark.parametrize("by_migration", [False, True])
def test_missing_inbox_columns_are_reported_and_added_by_an_upgrade(
    database: Database, capsys: pytest.CaptureFixture[str], by_migration: bool
) -> None:
    dsn = ("--dsn", from_file(database.conninfo))
    columns = (
        "SELECT table_name, column_name, udt_name, is_nullable, column_default"
        " FROM information_schema.columns WHERE table_schema = 'public' ORDER BY 1, ordinal_position"
    )
    outboxctl(capsys, "inbox", "init", "--durable", "--partition", "daily", *dsn)
    with database.connect() as conn:
        complete = conn.execute(columns).fetchall()
        conn.execute(
            "ALTER TABLE inbox DROP discarded_at; ALTER TABLE inbox_group DROP unknown_types,"
            " DROP ignored_types, DROP handlers, DROP former_names,"
            " DROP topics, DROP history, DROP handler_history, DROP format"
        )

        refusal = outboxctl(capsys, "inbox", "status", *dsn, code=1)
        assert '"discarded_at" does not exist; run outboxctl inbox init' in refusal
        app = Consumer("billing", kafka={"bootstrap.servers": "unused"}, topics=["orders"], dsn="")
        with pytest.raises(InboxUnusable, match="run outboxctl inbox init"):
            app._consumer_name("inbox").examine(conn, ["orders"])

        if by_migration:
            conn.execute(inbox_script().encode())
        else:
            assert "column inbox.discarded_at: created" in outboxctl(capsys, "inbox", "init", *dsn)
        assert conn.execute(columns).fetchall() == complete
    outboxctl(capsys, "inbox", "status", *dsn)


def test_inbox_commands_print_which_database_they_use(
    database: Database, capsys: pytest.CaptureFixture[str]
) -> None:
    dsn, named = ("--dsn", from_file(database.conninfo)), f"database {database.name} at 127.0.0.1:"
    assert named in outboxctl(capsys, "dead-letters", "list", *dsn, code=1)
    assert named in outboxctl(capsys, "inbox", "status", *dsn, code=1)
    outboxctl(capsys, "inbox", "init", *dsn)
    assert f"dead letters of inbox in {named}" in outboxctl(capsys, "dead-letters", "list", *dsn)


def test_an_unpartitioned_inbox_can_be_partitioned_as_the_error_message_describes(
    database: Database, capsys: pytest.CaptureFixture[str]
) -> None:
    init = ("inbox", "init", "--dsn", from_file(database.conninfo))
    outboxctl(capsys, *init)
    refused = outboxctl(capsys, *init, "--partition", "daily", code=1)
    assert '"inbox" is not partitioned; stop its consumers, rename that table' in refused

    with database.connect() as conn:
        with conn.transaction():
            handled = claim(conn, "billing", [uuid7(), uuid4()])
        conn.execute("ALTER TABLE inbox RENAME TO plain_inbox")
        outboxctl(capsys, *init, "--partition", "daily")
        conn.execute("INSERT INTO inbox SELECT * FROM plain_inbox")

        # Neither a migration nor the command without the option takes the partitions away.
        conn.execute(inbox_script().encode())
        assert "created" not in outboxctl(capsys, *init)
        assert len(retention.read_partitions(conn, "inbox")) == 10
        assert discard_index.exists(conn, "inbox")  # although the renamed table has kept the index's name
        with conn.transaction():
            assert claim(conn, "billing", handled) == set()


def test_inbox_maintenance_gives_up_when_another_transaction_locks_the_table(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    partition_inbox(bench)
    monkeypatch.setattr(table_locks, "PATIENCE_SECONDS", 0)
    todo = retention.RetentionPlan(((NOW + 30 * DAY).date(),), (), NOW, ())
    with psycopg.connect(bench.dsn) as busy, bench.database.connect() as conn:
        claim(busy, "billing", [uuid7()])
        with pytest.raises(table_locks.TableBusy, match=f"pid {busy.info.backend_pid} "):
            retention.maintain(conn, "inbox", todo)
        busy.commit()
        retention.maintain(conn, "inbox", todo)
        assert todo.create[0] in [p.day for p in retention.read_partitions(conn, "inbox")]
