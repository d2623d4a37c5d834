"""Many, large and hostile dead letters are shown in pages, in little memory, and escaped."""

from __future__ import annotations

import json
import os
import tracemalloc
from collections.abc import Iterator
from contextlib import redirect_stdout

import psycopg
import pytest

from fixtures.stack import Database
from outbox_connectors.shared.service.signals import Interruption
from outbox_pipeline import cli

LETTERS = """
INSERT INTO inbox_dead_letter (consumer, event_id, event_type, topic, partition, "offset", key, payload,
    headers, attempts, first_failed_at, last_failed_at, error)
SELECT 'billing', gen_random_uuid(), %(text)s::text, 'letters', 0, n, convert_to(%(text)s, 'UTF8'),
    convert_to(repeat(%(text)s, %(times)s), 'UTF8'), '[]', 1, now(), now() + n %% 7 * interval '1s', %(text)s
FROM generate_series(1, %(count)s::int) AS n
"""
JOBS = """
INSERT INTO inbox_job (consumer, event_id, event_type, topic, partition, "offset", key, payload, headers,
    due_at, ended_at, priority, state, error)
SELECT consumer, event_id, event_type, 'jobs', 0, "offset", key, payload, headers, now(), last_failed_at,
    0, 'dead', error
FROM inbox_dead_letter
"""


def run(*arguments: str) -> None:
    assert cli.run(list(arguments), Interruption()) == 0


@pytest.fixture
def conn(database: Database, monkeypatch: pytest.MonkeyPatch) -> Iterator[psycopg.Connection]:
    for name, value in {**database.server.environ, "PGDATABASE": database.name}.items():
        monkeypatch.setenv(name, value)
    run("inbox", "init", "--durable")
    with database.connect() as opened:
        yield opened


def fill(conn: psycopg.Connection, count: int, text: str = "x", times: int = 1) -> None:
    """Add `count` dead letters, and as many dead jobs."""
    conn.execute(LETTERS, {"count": count, "text": text, "times": times})
    conn.execute(JOBS)


@pytest.mark.parametrize("command", ["list", "show"])
def test_paging_through_dead_letters_returns_each_one_exactly_once(
    conn: psycopg.Connection, capsys: pytest.CaptureFixture[str], command: str
) -> None:
    fill(conn, 125)
    pages: list[list[str]] = []
    hint = ""
    while hint or not pages:
        run("dead-letters", command, "--json", *hint.split()[-2:])
        out, hint = capsys.readouterr()
        pages.append([letter["record"] for letter in json.loads(out)])
    assert [len(page) for page in pages] == [100, 100, 50]
    assert len({record for page in pages for record in page}) == 250
    run("dead-letters", "discard", "--yes")
    assert capsys.readouterr().out == "250 dead letters discarded\n"


def test_dead_letters_commands_do_not_load_all_payloads_into_memory(conn: psycopg.Connection) -> None:
    fill(conn, 15, times=1_000_000)
    run("dead-letters", "--help")  # imports the command
    for command, megabytes in ((("list",), 1), (("show", "--json"), 10), (("retry",), 1)):
        tracemalloc.start()
        try:
            with open(os.devnull, "w") as null, redirect_stdout(null):
                run("dead-letters", *command)
            assert tracemalloc.get_traced_memory()[1] < megabytes * 1_000_000, command
        finally:
            tracemalloc.stop()


def test_dead_letters_commands_escape_control_characters_in_their_output(
    conn: psycopg.Connection, capsys: pytest.CaptureFixture[str]
) -> None:
    fill(conn, 1, "\x1b]0;owned\x07\x9b\nforged")
    for command in (("list",), ("show",), ("show", "--json")):
        run("dead-letters", *command)
        out = capsys.readouterr().out
        assert "owned" in out
        assert out.replace("\n", "").isprintable()
        assert "\nforged" not in out
