"""`outboxctl dead-letters`: list, show, retry, discard, with filters and without surprises."""

from __future__ import annotations

import json
import uuid
from typing import Any

import pytest

from fixtures.consumer import Bench, running
from outbox_consumers import DeadLetterLimit, DurableInbox, Event, Reject
from outbox_consumers.failures.dead_letter import DeadLetterLimiter, DeadLetters, FailureHistory
from outbox_consumers.inbox.claims import cursor_of
from outbox_consumers.processes.counters import ConsumerCounters
from outbox_pipeline.cli import main
from support.harness import run_outboxctl
from support.named_application import ApplicationCommands
from support.secret_files import from_file
from support.waiting import until


class Letters:
    """Runs the command on a bench and gives what it printed."""

    def __init__(self, bench: Bench, capsys: pytest.CaptureFixture[str]) -> None:
        self._bench = bench
        self._capsys = capsys

    def __call__(self, *arguments: str, code: int = 0) -> str:
        with pytest.raises(SystemExit) as caught:
            main(["dead-letters", *arguments, "--dsn", from_file(self._bench.dsn)])
        captured = self._capsys.readouterr()
        assert caught.value.code == code, captured.err
        return captured.out if code == 0 else captured.err

    def ids(self, *filters: str) -> list[str]:
        return [letter["event_id"] for letter in json.loads(self("list", "--json", *filters))]


@pytest.fixture
def letters(bench: Bench, capsys: pytest.CaptureFixture[str]) -> Letters:
    return Letters(bench, capsys)


def add_letter(bench: Bench, **event: Any) -> str:
    consumer = event.pop("consumer", "billing")
    error = Reject(event.pop("error", "never"))
    made = Event(event.pop("type", "Placed"), {"n": 1}, id=uuid.uuid4(), **event)
    with bench.database.connect() as conn:
        dead_letters = DeadLetters(
            consumer, "inbox", DeadLetterLimiter(DeadLetterLimit()), None, ConsumerCounters()
        )
        dead_letters.add(cursor_of(conn), made, FailureHistory(3), error)
    return str(made.id)


def test_listing_dead_letters_with_a_filter_shows_only_the_matching_ones(
    bench: Bench, letters: Letters
) -> None:
    one = add_letter(bench, key="a", error="timeout of the bank")
    two = add_letter(bench, key="b", type="Paid")
    three = add_letter(bench, key="a", consumer="shipping")
    assert letters.ids() == [one, two, three]
    assert letters.ids("--consumer", "billing") == [one, two]
    assert letters.ids("--type", "Paid") == [two]
    assert letters.ids("--key", "a") == [one, three]
    assert letters.ids("--error", "the bank") == [one]
    assert letters.ids("--id", two) == [two]
    assert letters.ids("--max", "1") == [one]
    assert letters.ids("--since", "2999-01-01") == []


def test_showing_a_dead_letter_prints_its_source_record_and_error(bench: Bench, letters: Letters) -> None:
    add_letter(bench, key="order-1", topic="outbox.event.order", offset=7)
    text = letters("show")
    for words in ("outbox.event.order/0/7", "order-1", "Reject: never", '{"n": 1}', "event_type: Placed"):
        assert words in text
    assert "Reject: never" in letters("list")


def test_discard_deletes_a_dead_letter_when_confirmed_but_not_in_a_dry_run(
    bench: Bench, letters: Letters
) -> None:
    one, two = add_letter(bench), add_letter(bench)
    assert "1 dead letter would be discarded" in letters("discard", "--id", one, "--dry-run")
    assert letters.ids() == [one, two]
    assert json.loads(letters("discard", "--id", one, "--yes", "--json")) == {
        "discarded": [one],
        "applied": True,
    }
    assert letters.ids() == [two]


def test_a_retried_dead_letter_is_handled_by_the_running_consumer(bench: Bench, letters: Letters) -> None:
    event_id = add_letter(bench, key="k")
    bench.sent.append(uuid.UUID(event_id))
    with running(bench.applying()) as app:
        assert "1 dead letter would be retried" in letters("retry", "--dry-run")
        assert letters("retry") == "1 dead letter retried\n"
        until(lambda: app.counters.unparked == 1)
    bench.applied_once()
    assert letters.ids() == []


def test_listing_dead_letters_reports_an_invalid_time_or_table_name_in_one_line(
    bench: Bench, letters: Letters
) -> None:
    assert "not an ISO 8601 time" in letters("list", "--since", "yesterday", code=2)
    assert "outboxctl inbox init" in letters("list", "--table", "nowhere", code=1)
    assert "percent sign" in letters("list", "--table", "100%é", code=2)


def test_listing_dead_letters_suggests_correcting_the_dsn_if_the_database_is_missing(bench: Bench) -> None:
    absent = from_file(bench.database.server.conninfo("absent"))
    result = run_outboxctl(["dead-letters", "list", "--dsn", absent], ())
    assert result.code == 6
    assert result.err.endswith("correct the dsn\n")


def test_listing_dead_letters_does_not_cut_off_the_reason_of_a_long_error(
    bench: Bench, letters: Letters, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    error = f"the payload of {Event('Placed', {})!r} is not a valid Placed: $.currency: is missing"
    add_letter(bench, error=error)
    assert error in letters("list")

    letters("retry")
    assert error in letters("list", "--parked")


def test_dead_letters_commands_take_the_database_and_consumer_name_from_the_app(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    own, other = add_letter(bench), add_letter(bench, consumer="shipping")
    app = bench.applying()

    def listed(arguments: str) -> list[str]:
        return [letter["event_id"] for letter in on_app.document(app, f"dead-letters {arguments}")]

    assert listed("list billing:app") == listed("show billing:app") == [own]
    assert listed("list billing:app --consumer shipping") == [other]
    status = on_app.document(app, "inbox status billing:app", 4)
    assert [consumer["consumer"] for consumer in status["consumers"]] == ["billing"]

    ((retry,),) = (finding["next_step"]["commands"] for finding in status["findings"])
    assert retry.endswith("outboxctl dead-letters retry billing:app")
    assert on_app.document(app, "dead-letters retry billing:app")["retried"] == [own]
    assert on_app.document(app, "dead-letters discard billing:app --parked --yes")["discarded"] == [own]
    assert listed(f"list --dsn {from_file(bench.dsn)}") == [other]

    bench.query("INSERT INTO inbox (event_id, consumer) VALUES (%s, 'billing') RETURNING 1", other)
    forget = f"inbox forget --id {other} --reason test --yes"
    assert "no consumer is selected" in on_app(app, forget, 2)
    assert on_app.document(app, f"{forget} billing:app")["forgotten"] == 1


def test_cli_dsn_and_table_options_override_the_settings_of_the_consumer_object(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    app = DurableInbox("billing", dsn="host=127.0.0.1 port=1", table="mail")
    on_app(app, "inbox init billing:app", 6)
    elsewhere = f"billing:app --dsn {from_file(bench.dsn)}"
    assert "mail_worker" in on_app(app, f"inbox init {elsewhere}")
    assert "dead letters of inbox in" in on_app(app, f"dead-letters list {elsewhere} --table inbox")
    assert "secret" not in on_app(app, "dead-letters list postgres://me:secret@host", 2)


@pytest.mark.parametrize("verb", ["discard --yes", "discard --yes --max 1", "retry"])
def test_a_key_from_several_topics_needs_a_topic(bench: Bench, letters: Letters, verb: str) -> None:
    customer, order, alone = (add_letter(bench, key=key) for key in ("42", "42", "43"))
    bench.query("UPDATE inbox_dead_letter SET topic = 'customer' WHERE event_id = %s RETURNING 1", customer)

    assert "with --topic" in letters(*verb.split(), "--key", "42", code=7)
    assert letters.ids() == [customer, order, alone]

    letters(*verb.split(), "--key", "42", "--topic", "customer")
    letters(*verb.split(), "--key", "43")
    assert letters.ids() == [order]
