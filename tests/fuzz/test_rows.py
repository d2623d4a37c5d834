"""Any event is written or refused as documented; any row is published or a dead letter."""

from __future__ import annotations

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC
from typing import Any

import psycopg
import pytest
from hypothesis import strategies as st
from psycopg import sql

from fixtures.relay import Relayed
from fuzz.hostile_values import CONTROLS, DOCUMENTS, TEXTS, any_of
from fuzz.runner import fuzz, outboxctl
from outbox_pipeline import outbox, relay
from outbox_pipeline.provision import dotted_types
from support.waiting import until

EVENT: dict[str, Any] = {
    "aggregate_type": "order",
    "aggregate_id": "1",
    "event_type": "Placed",
    "payload": "1",
}
TEXT_COLUMNS = st.sampled_from(
    ("aggregate_id", "event_type", "traceparent", "correlation_id", "causation_id")
)
JSON_COLUMNS = st.sampled_from(("payload", "headers"))
FIELDS = st.one_of(
    st.tuples(TEXT_COLUMNS | st.just("aggregate_type"), TEXTS),
    st.tuples(JSON_COLUMNS, DOCUMENTS | TEXTS.map(outbox.JsonText)),
    st.tuples(st.just("event_version"), st.integers()),
    st.tuples(st.just("occurred_at"), st.datetimes(timezones=st.sampled_from((None, UTC)))),
)
COLUMNS = st.one_of(
    st.tuples(TEXT_COLUMNS, TEXTS | any_of("x" * 2_000_000)),
    st.tuples(st.just("aggregate_type"), st.sampled_from((*CONTROLS, "", "é", "a b", "a" * 300))),
    st.tuples(JSON_COLUMNS, st.none() | TEXTS | DOCUMENTS.map(json.dumps) | any_of(f'"{"x" * 10**7}"')),
    st.tuples(
        st.just("occurred_at"), st.sampled_from(("infinity", "-infinity", "4000-01-01 BC", "99999-01-01"))
    ),
)
DOTTED_TYPE: list[tuple[str, Any]] = [("aggregate_type", "a.b.c")]
TOPIC_TOO_LONG: list[tuple[str, Any]] = [("aggregate_type", "a" * 300)]


def test_fuzzed_events_are_written_or_rejected_with_a_documented_error(relayed: Relayed) -> None:
    def check(fields: list[tuple[str, Any]]) -> None:
        event = EVENT | dict(fields)
        try:
            with suppress(outbox.EventError), conn.transaction(force_rollback=True):
                outbox.add(conn, **event)
        except psycopg.errors.CheckViolation as error:  # only the table knows which dotted types are listed
            if error.diag.constraint_name != dotted_types.CHECK or "." not in event["aggregate_type"]:
                raise

    with relayed.connect() as conn:
        fuzz(st.lists(FIELDS, min_size=1, max_size=2), check, examples=200, regressions=[DOTTED_TYPE])


def drop_checks(conn: psycopg.Connection[Any]) -> None:
    found = conn.execute(
        "SELECT conname FROM pg_constraint WHERE conrelid = 'outbox'::regclass AND contype = 'c'"
    )
    for (name,) in found.fetchall():
        conn.execute(sql.SQL("ALTER TABLE outbox DROP CONSTRAINT {}").format(sql.Identifier(name)))


def insert(conn: psycopg.Connection[Any], columns: dict[str, Any]) -> int:
    """Insert a row if the types of the columns allow it; return the number of rows."""
    row = EVENT | {"id": outbox.new_id(), "event_version": 1, "occurred_at": "2026-01-01"} | columns
    names, values = (sql.SQL(", ").join(map(form, row)) for form in (sql.Identifier, sql.Placeholder))
    try:
        return conn.execute(
            sql.SQL("INSERT INTO outbox ({}) VALUES ({})").format(names, values), row
        ).rowcount
    except (psycopg.DataError, psycopg.errors.ProgramLimitExceeded, UnicodeEncodeError):
        return 0


@pytest.mark.slow
def test_relay_publishes_or_dead_letters_every_fuzzed_outbox_row(relayed: Relayed) -> None:
    stop = threading.Event()
    written: list[int] = []
    settings = relay.RelaySettings(on_poison=relay.OnPoison.SKIP)
    letters = ("-f", str(relayed.path), "dead-letters", "outbox")

    def check(rows: list[list[tuple[str, Any]]]) -> None:
        written.extend(insert(conn, dict(columns)) for columns in rows)
        until(lambda: worker.done() or not conn.execute("SELECT 1 FROM outbox").fetchall(), "an empty outbox")
        assert not worker.done(), f"the relay ended: {worker.exception()!r}"
        assert outboxctl(*letters, "list") == outboxctl("--json", *letters, "list") == 0
        conn.execute("DELETE FROM outbox_dead_letter")

    with relayed.connect() as conn, ThreadPoolExecutor() as pool:
        drop_checks(conn)
        worker = pool.submit(relay.run, relayed.definition, settings, on_progress=lambda _: None, stop=stop)
        try:
            fuzz(
                st.lists(st.lists(COLUMNS, min_size=1, max_size=2), min_size=1, max_size=3),
                check,
                examples=25,
                regressions=[[TOPIC_TOO_LONG]],
            )
        finally:
            stop.set()
    assert worker.result().published + worker.result().dead_letters == sum(written)
