"""Handlers are checked when they are registered, applications when they are loaded."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

import psycopg
import pytest

from outbox_connectors.shared.postgres.drivers import PackedIds
from outbox_consumers import Consumer, Event
from outbox_consumers.application import load
from outbox_consumers.errors import UsageError
from outbox_consumers.inbox.claims import first_occurrences


def app() -> Consumer:
    return Consumer("billing", kafka={"bootstrap.servers": "h:1"}, topics=["t"], dsn="password=secret")


def test_handler_decorator_returns_the_original_function() -> None:
    def placed(conn: psycopg.Connection[Any], event: Event) -> str:
        return event.key

    assert app().handler("Placed")(placed) is placed


@pytest.mark.parametrize(
    "function", [lambda: None, lambda conn: None, lambda conn, event, more: None, lambda *, conn, event: None]
)
def test_a_handler_with_a_wrong_signature_is_refused_at_once(function: Any) -> None:
    with pytest.raises(UsageError, match="two arguments"):
        app().handler("Placed")(function)
    with pytest.raises(UsageError, match="events"):
        app().batch_handler("Placed")(function)


def test_a_generator_function_is_rejected_as_a_handler() -> None:
    with pytest.raises(UsageError, match="is a generator"):
        app().handler("Placed")(lambda conn, event: (yield))


def test_a_second_handler_for_the_same_event_type_is_rejected() -> None:
    consumer = app()
    consumer.handler("Placed")(lambda conn, event: None)
    with pytest.raises(UsageError, match="two handlers for Placed"):
        consumer.batch_handler("Placed")(lambda conn, events: None)


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"name": ""}, "needs a name"),
        ({"topics": "orders"}, "list of topic names"),
        ({"topics": []}, "list of topic names"),
        ({"batch_size": 0}, "must be at least 1"),
    ],
)
def test_a_consumer_with_invalid_settings_is_refused(settings: dict[str, Any], words: str) -> None:
    given = {"name": "billing", "topics": ["t"]} | settings
    with pytest.raises(UsageError, match=words):
        Consumer(given.pop("name"), kafka={"bootstrap.servers": "h:1"}, **given)
    with pytest.raises(UsageError, match="max_size=0"):
        app().batch_handler("A", max_size=0)(lambda conn, events: None)


def test_consumer_repr_does_not_show_the_password() -> None:
    consumer = app()
    assert "secret" not in repr(consumer) + repr(vars(consumer))


@pytest.mark.parametrize(
    ("reference", "words"),
    [
        ("json", "is not module:attribute"),
        (":app", "is not module:attribute"),
        ("nowhere_at_all:app", "no module named nowhere_at_all"),
        ("needy_app:app", "needs a_package_nobody_has"),
        ("broken_app:app", "cannot be imported: ZeroDivisionError"),
        ("good_app:nothing", "the applications in it are good_app:app"),
        ("good_app:number", "is a int, neither a Consumer nor a DurableInbox"),
        ("json:dumps", "json has no Consumer"),
    ],
)
def test_an_invalid_application_import_path_gives_a_helpful_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reference: str, words: str
) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "needy_app.py").write_text("import a_package_nobody_has\n")
    (tmp_path / "broken_app.py").write_text("1 / 0\n")
    (tmp_path / "good_app.py").write_text(
        "from outbox_consumers import Consumer\nnumber = 1\n"
        'app = Consumer("x", kafka={"bootstrap.servers": "h:1"}, topics=["t"])\n'
    )
    with pytest.raises(UsageError) as caught:
        load(reference)
    assert words in str(caught.value)
    assert load("good_app:app").name == "x"


def test_event_ids_are_encoded_as_a_binary_postgres_uuid_array() -> None:
    assert PackedIds.of([b"a" * 16, b"b" * 16]).hex() == (
        "00000001" "00000000" "00000b86" "00000002" "00000001"
        "00000010" + "61" * 16 + "00000010" + "62" * 16
    )  # fmt: skip
    assert len(PackedIds.of([])) == 12


def test_consumer_keeps_only_the_first_of_duplicate_events_in_a_batch() -> None:
    events = [Event("A", n, offset=n % 3) for n in range(6)]
    kept = first_occurrences(events, {events[0]._packed_id, events[2]._packed_id})
    assert kept == [events[0], events[2]]


def test_loading_an_application_reenables_the_library_logger(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "muting.py").write_text(
        "import logging, outbox_consumers\n"
        "logging.getLogger('outbox_consumers').disabled = True  # as disable_existing_loggers does\n"
        "app = outbox_consumers.DurableInbox('billing')\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    load("muting:app")
    assert not logging.getLogger("outbox_consumers").disabled
