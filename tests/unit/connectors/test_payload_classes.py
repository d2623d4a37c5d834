"""Dataclasses, pydantic models and msgspec structs read what each other writes, and name a bad field."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from typing import Any, Literal, NewType
from uuid import UUID

import msgspec
import pydantic
import pytest
from django.utils.functional import SimpleLazyObject
from hypothesis import given, settings
from hypothesis import strategies as st

from outbox_connectors.errors import UsageError
from outbox_connectors.event import InvalidJson, json_text, jsonb_text
from outbox_connectors.event.payload_classes import InvalidPayload, reader_of, to_json

Sku = NewType("Sku", str)


class State(Enum):
    OPEN = "open"


@dataclass
class Line:
    sku: Sku
    price: Decimal


@dataclass
class Plain:
    id: UUID
    at: datetime
    lines: list[Line]
    note: str | None = None


class Model(pydantic.BaseModel):
    id: UUID
    at: datetime
    lines: list[Line]
    note: str | None = None


class Struct(msgspec.Struct):
    id: UUID
    at: datetime
    lines: list[Line]
    note: str | None = None


class Aliased(pydantic.BaseModel):
    order_id: int = pydantic.Field(alias="orderId")


@dataclass
class Everything:
    day: date = date(2026, 1, 2)
    hour: time = time(1, 2, 3, 4)
    state: State = State.OPEN
    kind: Literal["a", 1] = 1
    ratio: float = 1e22
    pair: tuple[int, bool] = (1, True)
    many: tuple[int | str, ...] = (1, "1")
    tags: frozenset[str] = frozenset("ab")
    by_number: dict[int, Decimal] = field(default_factory=lambda: {1: Decimal("1.10")})
    free: Any = field(default_factory=lambda: {"a": [0.1]})
    model: Aliased | None = None
    parent: Everything | None = None

    def __post_init__(self) -> None:
        if self.ratio < 0:
            raise ValueError("ratio is negative")


CLASSES = (Plain, Model, Struct)
ZONES = st.sampled_from([None, UTC, timezone(timedelta(hours=5, minutes=30))])
GOOD = {"id": str(UUID(int=1)), "at": "2026-01-02T03:04:05Z", "lines": [{"sku": "a", "price": "1.10"}]}


@settings(max_examples=30, deadline=None, database=None, derandomize=True)
@given(st.uuids(), st.datetimes(timezones=ZONES), st.decimals(allow_nan=False, allow_infinity=False))
def test_payloads_round_trip_between_dataclasses_pydantic_and_msgspec(
    id: UUID, at: datetime, price: Decimal
) -> None:
    for writer in CLASSES:
        on_the_wire = jsonb_text(to_json(writer(id=id, at=at, lines=[Line(Sku("é"), price)])))
        for reader in CLASSES:
            found = reader_of(reader)(on_the_wire.encode())
            assert (found.id, found.at, found.at.utcoffset()) == (id, at, at.utcoffset())
            assert found.lines[0].price.as_tuple() == price.as_tuple()


def test_every_supported_dataclass_field_type_round_trips_through_json() -> None:
    sent = Everything(model=Aliased(orderId=1), parent=Everything())
    found = reader_of(Everything)(jsonb_text(to_json(sent)))
    assert found == sent
    assert (type(found.ratio), type(found.free["a"][0])) == (float, float)


def test_django_lazy_objects_in_a_payload_are_encoded_like_their_values() -> None:
    assert to_json([SimpleLazyObject(lambda: Decimal("9.90"))]) == '["9.90"]'


def test_payload_decoding_keeps_decimal_precision_and_ignores_unknown_fields() -> None:
    line = reader_of(Line)('{"sku": "a", "price": 12345678901234567890.10, "new": 1}')
    assert str(line.price) == "12345678901234567890.10"


@pytest.mark.usefixtures("collected_garbage")
@pytest.mark.parametrize("cls", CLASSES)
def test_payload_error_mentions_the_field_but_not_its_value(cls: type) -> None:
    with pytest.raises(InvalidPayload, match=r"lines.0.*price") as caught:
        reader_of(cls)(json.dumps(GOOD | {"lines": [{"sku": "a", "price": "secret"}]}))
    assert "secret" not in str(caught.value)
    with pytest.raises(InvalidPayload, match=r"\bid\b"):
        reader_of(cls)(json.dumps({"at": GOOD["at"], "lines": []}))
    for text in (b"", b"\xff", b"[]", b"null", b"[" * 100_000, b'{"id": 1e999999999999999999999}'):
        with pytest.raises(InvalidPayload):
            reader_of(cls)(text)


@pytest.mark.parametrize(
    ("members", "said"),
    [
        ({"day": 5}, r"\$.day: is not a valid date"),
        ({"state": "shut"}, r"\$.state: is not a valid State"),
        ({"kind": True}, r"\$.kind: is not one of 'a', 1"),
        ({"ratio": "1"}, r"\$.ratio: is not a valid float"),
        ({"ratio": 10**400}, r"\$.ratio: is not a valid float"),
        ({"ratio": -1}, r"\$: ratio is negative"),
        ({"pair": [1]}, r"\$.pair: is not an array of 2"),
        ({"pair": [True, True]}, r"\$.pair\[0\]: is not a valid int"),
        ({"by_number": {"x": 1}}, r"a key of \$.by_number"),
        ({"model": {}}, r"\$.model.orderId: Field required"),
        ({"parent": {"tags": [None]}}, r"\$.parent.tags\[0\]: is not a valid str"),
    ],
)
def test_dataclass_decoding_rejects_invalid_values_instead_of_coercing_them(
    members: dict[str, Any], said: str
) -> None:
    with pytest.raises(InvalidPayload, match=said):
        reader_of(Everything)(json.dumps(members))


def test_a_dataclass_with_an_unsupported_field_type_is_rejected_up_front() -> None:
    @dataclass
    class Timed:
        took: list[timedelta]

    with pytest.raises(UsageError, match=r"Timed\.took has the type timedelta"):
        reader_of(Timed)


class Lossy(pydantic.BaseModel):
    out: str | None = pydantic.Field(default=None, serialization_alias="Out")
    into: str | None = pydantic.Field(default=None, validation_alias="Into")
    token: pydantic.SecretStr | None = None
    ratio: float | None = None
    hidden: int = pydantic.Field(default=0, exclude=True)
    free: Any = None


class Measured(msgspec.Struct):
    ratio: float | None


@dataclass
class Counted:
    order_id: Any
    seen: int = field(init=False, default=0)

    def __post_init__(self) -> None:
        self.seen = int(isinstance(self.order_id, UUID))


@pytest.mark.parametrize(
    ("payload", "path"),
    [
        (Lossy(out="secret"), "out"),
        (Lossy.model_validate({"Into": "secret"}), "into"),
        (Lossy(token=pydantic.SecretStr("secret")), "token"),
        (Lossy(ratio=float("inf")), "ratio"),
        (Measured(float("nan")), "ratio"),
        (Counted(UUID(int=1)), "seen"),
        (Line(Sku("a"), json.loads("null")), "price"),
    ],
)
def test_a_typed_payload_is_rejected_if_it_cannot_be_read_back_from_its_json(
    payload: object, path: str
) -> None:
    with pytest.raises(InvalidJson, match=rf"cannot be read back as \w+: \$\.{path}: ") as caught:
        json_text("payload", payload, 1000)
    assert "secret" not in str(caught.value)


def test_a_typed_payload_is_accepted_if_a_json_round_trip_changes_only_value_types() -> None:
    free = {"id": UUID(int=1), "at": [datetime(2026, 1, 2, tzinfo=UTC)], "pair": (Decimal("0.10"), 2)}
    for payload in (Lossy(hidden=1, free=free), Everything(free=free), Line(Sku("a"), json.loads("0.1"))):
        assert json_text("payload", payload, 1000) == to_json(payload)
