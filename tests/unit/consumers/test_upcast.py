"""Old payloads are upcast to the version of the handler; other versions are incompatible."""

from __future__ import annotations

from typing import Any

import psycopg
import pytest

from outbox_consumers import Consumer, Event
from outbox_consumers.errors import IncompatiblePayload, UsageError


def app() -> Consumer:
    made = Consumer("billing", kafka={"bootstrap.servers": "h:1"}, topics=["t"])

    @made.upcast("Placed", from_version=2)
    def euros(data: dict[str, Any]) -> dict[str, Any]:
        return data | {"currency": "EUR"}

    @made.upcast("Placed", from_version=1)
    def total(data: dict[str, Any]) -> dict[str, Any]:
        return {"total": data["amount"]}

    return made


def read(made: Consumer, version: Any, data: Any) -> Any:
    event = Event("Placed", data, version=version)
    event._route = made._routes.find(b"Placed")
    return event.data


def test_consumer_converts_an_old_payload_step_by_step_to_the_newest_event_version() -> None:
    made = app()
    made.handler("Placed")(lambda conn, event: None)
    assert read(made, 1, {"amount": 5}) == {"total": 5, "currency": "EUR"}
    assert read(made, 2, {"total": 5}) == {"total": 5, "currency": "EUR"}
    assert read(made, 3, {"x": 1}) == {"x": 1}
    assert read(made, 1, None) is None
    with pytest.raises(IncompatiblePayload, match="has version 7, its handler expects 3"):
        read(made, 7, {"x": 1})


@pytest.mark.parametrize("version", [0, 2, -(10**18), "1.0"])
def test_a_handler_without_a_version_or_upcasts_takes_only_version_1(version: Any) -> None:
    made = Consumer("billing", kafka={"bootstrap.servers": "h:1"}, topics=["t"])
    made.handler("Placed")(lambda conn, event: None)
    assert read(made, 1, {}) == {}
    with pytest.raises(IncompatiblePayload):
        read(made, version, {})


def test_a_handler_for_any_version_gets_the_upcasts_that_apply_and_every_newer_payload() -> None:
    made = app()
    made.handler("Placed", version="any")(lambda conn, event: None)
    assert read(made, 1, {"amount": 5}) == {"total": 5, "currency": "EUR"}
    assert read(made, 7, {"x": 1}) == {"x": 1}


@pytest.mark.parametrize("version", ["2", "all", 1.5, True])
def test_a_handler_version_must_be_a_number_or_any(version: Any) -> None:
    with pytest.raises(UsageError, match="is not valid"):
        app().handler("Placed", version=version)(lambda conn, event: None)


def test_a_handler_for_an_event_version_gets_older_payloads_converted_and_no_newer_ones() -> None:
    made = app()
    made.handler("Placed", version=2)(lambda conn, event: None)
    assert read(made, 1, {"amount": 5}) == {"total": 5}
    assert read(made, 2, {"total": 5}) == {"total": 5}
    with pytest.raises(IncompatiblePayload, match="has version 3, its handler expects 2"):
        read(made, 3, {})


def test_a_payload_version_converter_may_be_registered_after_the_handler() -> None:
    made = Consumer("billing", kafka={"bootstrap.servers": "h:1"}, topics=["t"])

    @made.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None: ...

    made.upcast("Placed", from_version=1)(lambda data: data | {"new": True})
    assert read(made, 1, {}) == {"new": True}
    with pytest.raises(UsageError, match="two upcasts of Placed from version 1"):
        made.upcast("Placed", from_version=1)(lambda data: data)
