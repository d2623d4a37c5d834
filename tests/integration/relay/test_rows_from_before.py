"""A table with a history: the relay neither publishes nor deletes its rows until it is told about them."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from fixtures.stack import Database, Stack
from outbox_connectors.definition_file import loading
from outbox_connectors.errors import ExitCode
from outbox_pipeline.servers.kafka import topics
from outbox_pipeline.servers.kafka.topic_reader import Arrival, Reader
from outbox_pipeline.switching import take_over
from support.harness import Answer, run_outboxctl
from support.waiting import until


def run(*arguments: str, exits: int = ExitCode.OK) -> Answer:
    done = run_outboxctl(list(arguments), ())
    assert done.code == exits, done.err + done.out
    return done


@pytest.fixture
def polled(
    relay_servers: Stack,
    new_database: Callable[[Stack], Database],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> Database:
    """A table with text ids and unusual names: rows 1 to 7 are published, 8 to 10 wait."""
    database = new_database(relay_servers)
    for variable, value in {**relay_servers.environ, "PGDATABASE": database.name}.items():
        monkeypatch.setenv(variable, value)
    for variable in ("OUTBOX_FILE", "OUTBOX_CONNECT_URL", "OUTBOX_CDC_PASSWORD"):
        monkeypatch.delenv(variable, raising=False)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(take_over, "QUIET_SECONDS", 0.0)
    monkeypatch.setattr(take_over, "BATCH_ROWS", 3)
    with database.connect() as conn:
        conn.execute(
            """CREATE TABLE "Messages" ("MessageId" text PRIMARY KEY, "Type" text, no int, body json,
                sent bool);
            INSERT INTO "Messages" SELECT 'm' || n, 'Placed', 1, to_json(n), nullif(n <= 7, false)
            FROM generate_series(1, 10) AS n"""
        )
    return database


@pytest.mark.slow
def test_the_relay_does_not_take_over_a_table_until_told_which_rows_were_published(
    polled: Database, pipeline_name: str
) -> None:
    adopt = (
        "adopt",
        "--table",
        "Messages",
        "--pipeline",
        pipeline_name,
        "--topic",
        f"{pipeline_name}.events",
    )
    assert "--column aggregate_id=NAME" in run(*adopt, exits=ExitCode.USAGE).err
    assert "no topic matches" in run(*adopt, "--column", "aggregate_id=no", "--add-position").out
    definition = loading.load(Path("outbox.yaml"), os.environ)
    topics.create(definition.kafka, [definition.kafka.defaults])
    switch = ("--json", "switch", "--to", "relay", "--published")
    assert "relay --init" in run(*switch, "true", exits=ExitCode.FAILED).err
    run("relay", "--init", "--stripes", "1")

    assert "--published CONDITION" in run("relay", "--until-empty", exits=ExitCode.REFUSED).err
    assert "NULL for 3 rows" in run(*switch, "sent", exits=ExitCode.REFUSED).err
    for wrong in ("", "nosuch", "no", "no / 0 = 1", 'true) AS x FROM "Messages"; DELETE FROM "Messages" --'):
        assert "--published: " in run(*switch, wrong, exits=ExitCode.USAGE).err
    condition = """sent IS TRUE AND "MessageId" LIKE 'm%' -- a comment"""
    counts = {"publisher": "relay", "rows": 7, "pending": 3}
    assert run(*switch, condition, "--dry-run").document() == counts
    run("relay", "--until-empty", exits=ExitCode.REFUSED)

    assert "inverted" in run(*switch, "sent IS NULL").err
    way_back = run(*switch, condition, exits=ExitCode.REFUSED).err.partition("this SQL: ")[2]
    with polled.connect() as conn:
        conn.execute(way_back.encode())
    run("relay", "--until-empty", exits=ExitCode.REFUSED)

    assert run(*switch, condition).document() == counts
    assert run(*switch, condition).document()["rows"] == 0
    run("relay", "--until-empty")
    with Reader(definition.kafka) as reader:
        reader.follow(re.compile(definition.kafka.topic))
        arrived: list[Arrival] = []
        while len(arrived) < 3:
            arrived += until(lambda: reader.read(0.5), "a record")
    assert [one.value for one in arrived] == [b"8", b"9", b"10"]
    with polled.connect() as conn:
        assert conn.execute('SELECT count(*), bool_and(sent) FROM "Messages_legacy"').fetchone() == (7, True)

        # With `rows: deleted` and no time in its rows, an adopted table still has a history that is pruned.
        assert (
            conn.execute("""UPDATE "Messages_history" SET relayed_at = now() - interval '8 days'""").rowcount
            == 3
        )
        assert "3 old rows removed" in run("relay", "--until-empty").err


def test_the_relay_rejects_an_outbox_referenced_by_a_cascading_foreign_key(
    polled: Database, pipeline_name: str
) -> None:
    adopt = ("adopt", "--table", "Messages", "--pipeline", pipeline_name, "--column", "aggregate_id=no")
    run(*adopt, "--add-position")
    run("relay", "--init", "--stripes", "1")
    with polled.connect() as conn:
        conn.execute(
            """CREATE TABLE attempts (message text REFERENCES "Messages" ON DELETE CASCADE);
            INSERT INTO attempts SELECT "MessageId" FROM "Messages" """
        )
        assert "foreign key" in run(*adopt, "--dry-run").out
        take_over_all = ("switch", "--to", "relay", "--published", "true")
        for command in (("relay", "--init"), ("relay", "--until-empty"), take_over_all[:3], take_over_all):
            refused = run(*command, exits=ExitCode.REFUSED).err
            assert "foreign key attempts_message_fkey" in refused
        conn.execute(refused[refused.index("BEGIN;") :].encode())
        run(*take_over_all)
        assert conn.execute("SELECT count(*) FROM attempts").fetchone() == (10,)


def test_an_interrupted_switch_of_an_existing_table_to_the_relay_loses_no_rows(
    polled: Database, pipeline_name: str
) -> None:
    run(
        "adopt",
        "--table",
        "Messages",
        "--pipeline",
        pipeline_name,
        "--column",
        "aggregate_id=no",
        "--add-position",
    )
    run("relay", "--init", "--stripes", "1")
    switch = ("switch", "--to", "relay", "--published", "sent IS TRUE")
    kill = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE %s = ANY (pg_blocking_pids(pid))"
    with polled.connect() as conn, polled.connect() as locker, ThreadPoolExecutor(1) as aside:

        def rows() -> list[list[int]]:
            both = ('SELECT position FROM "Messages_legacy"', 'SELECT position FROM "Messages"')
            return [sorted(n for (n,) in conn.execute(query)) for query in both]

        with locker.transaction():
            locker.execute('SELECT FROM "Messages" WHERE position = 5 FOR UPDATE')  # of the second batch
            killed = aside.submit(run, *switch, exits=ExitCode.UNREACHABLE)
            until(lambda: conn.execute(kill, (locker.info.backend_pid,)).fetchone(), "the move waits")
            killed.result()
        assert rows() == [[1, 2, 3], [4, 5, 6, 7, 8, 9, 10]]
        run("relay", "--until-empty", exits=ExitCode.REFUSED)
        run(*switch)
        assert rows() == [[1, 2, 3, 4, 5, 6, 7], [8, 9, 10]]
