"""Which 16 bytes an event is known by: stable, told apart by source, never shared by what names nothing."""

from __future__ import annotations

from uuid import UUID

import pytest
from confluent_kafka import Message

from outbox_consumers import Event
from outbox_consumers.errors import UsageError
from outbox_consumers.event_ids import (
    DEAD_LETTER_ID_HEADER,
    IdentityRules,
    is_placeholder,
    packed_uuid,
    position_id,
    scoped_id,
    type_of,
    unscoped_id,
)

ID = UUID("01890a5d-ac96-774b-bcce-b302099a8057")
PLACE = ("orders", 1, 7)
NOTHING = [b"", b" ", b"\t\n", b"\0", b"null", b"NULL", b" Null ", b"None", b"undefined", b"nil"]
NIL_UUIDS = [str(UUID(int=0)).encode(), UUID(int=0).hex.encode(), b"{%s}" % str(UUID(int=0)).encode()]
# Texts that are no UUID although they look like one.
ALMOST = [
    b"0" * 15 + b"42" + b"0" * 15,  # a number with leading zeros, as wide as a UUID
    b"d41d8cd98f00b204e9800998ecf8427e",  # an MD5: of version 11 if it were one
    b"{%s}" % str(ID).encode(),
    b"urn:uuid:%s" % str(ID).encode(),
    b'"%s"' % str(ID).encode(),
    str(ID).encode()[:-1],
    str(ID).encode() + b"0",
    b"zz" * 16,
    b"0" * 31,
]


def id_of(
    *headers: tuple[str, bytes | None], topic: str = "orders", id_rules: IdentityRules | None = None
) -> bytes:
    return Event._from_message(
        Message(topic, 1, 7, b"k", b"{}", list(headers)), id_rules or IdentityRules()
    )._packed_id


@pytest.mark.parametrize("text", [str(ID), ID.hex, str(ID).upper(), ID.hex.upper()])
def test_a_uuid_event_id_is_used_unchanged_on_every_topic(text: str) -> None:
    assert packed_uuid(text.encode()) == ID.bytes
    assert id_of(("id", text.encode()), topic="a") == id_of(("id", text.encode()), topic="b") == ID.bytes
    assert unscoped_id(text.encode()) == ID.bytes


@pytest.mark.parametrize("text", ALMOST)
def test_the_same_non_uuid_event_id_on_two_topics_is_not_treated_as_a_duplicate(text: bytes) -> None:
    assert packed_uuid(text) == b""
    found = id_of(("id", text))
    assert found == id_of(("id", text)) == scoped_id("orders", text)
    assert found != id_of(("id", text), topic="refunds")
    assert UUID(bytes=found).version == 5
    assert found != unscoped_id(text)


def test_the_same_event_id_is_a_duplicate_across_topics_configured_with_one_id_scope() -> None:
    seventeen = ("id", b"17")
    one = IdentityRules(scope="shop")
    assert id_of(seventeen, id_rules=one) == id_of(seventeen, topic="refunds", id_rules=one)
    some = IdentityRules(scope={"orders": "shop", "payments": "shop"})
    assert id_of(seventeen, id_rules=some) == id_of(seventeen, topic="payments", id_rules=some)
    assert id_of(seventeen, topic="refunds", id_rules=some) == scoped_id("refunds", b"17")


def test_deduplication_ids_derived_from_different_topic_and_id_pairs_do_not_collide() -> None:
    assert scoped_id("a", b"bc") != scoped_id("ab", b"c")
    assert scoped_id("a", b"\xff") != scoped_id("a", b"\\xff")  # the unscoped form took these for one


@pytest.mark.parametrize("text", [*NOTHING, *NIL_UUIDS])
def test_an_event_with_an_id_such_as_null_is_deduplicated_by_its_kafka_offset(text: bytes) -> None:
    assert is_placeholder(text)
    assert id_of(("id", text)) == position_id(*PLACE)


@pytest.mark.parametrize("text", [b"0", b"1", b"nullable", b"-", b"{}x", b"NaN1", *ALMOST])
def test_a_short_or_unusual_event_id_is_still_used_for_deduplication(text: bytes) -> None:
    assert not is_placeholder(text)
    assert id_of(("id", text)) == scoped_id("orders", text)


@pytest.mark.parametrize("text", [b"\xff\xfe", b"a\0b", b"x" * 100_000, b"\xed\xa0\x80"])
def test_binary_or_very_long_event_ids_are_hashed_to_16_byte_deduplication_ids(text: bytes) -> None:
    assert len(id_of(("id", text))) == 16
    assert len(unscoped_id(text)) == 16


def test_consumer_takes_the_event_id_from_the_first_of_two_id_headers() -> None:
    assert id_of(("id", b"1"), ("id", b"2")) == scoped_id("orders", b"1")
    assert id_of(("id", None), ("id", b"2")) == position_id(*PLACE)


def test_deduplication_ids_derived_for_events_without_a_uuid_never_change() -> None:
    """They are stored: another namespace would make every old event look new."""
    assert str(UUID(bytes=unscoped_id(b"order-17"))) == "71852283-104d-5257-a4dc-e23da0a8a44f"
    assert str(UUID(bytes=position_id("t", 1, 7))) == "96a74113-bb07-5b22-9a48-5ab6b7216929"
    assert str(UUID(bytes=scoped_id("orders", b"order-17"))) == "a50272b6-4a14-583b-80de-748d963e3066"


def test_a_dead_letter_keeps_its_event_id_when_copied_to_another_topic() -> None:
    kept = (DEAD_LETTER_ID_HEADER, str(ID).encode())
    assert id_of(("id", b"17"), kept, topic="billing.dead") == ID.bytes
    assert id_of(kept, topic="billing.dead") == ID.bytes
    other = UUID("01890a5d-ac96-774b-bcce-b302099a8058")
    assert id_of(("id", str(other).encode()), kept) == other.bytes  # a UUID needs no help
    assert id_of(("id", b"17"), (DEAD_LETTER_ID_HEADER, NIL_UUIDS[0])) == scoped_id("orders", b"17")


@pytest.mark.parametrize("kind", [None, b"", b" ", b"\0"])
def test_a_blank_event_type_header_is_read_as_none(kind: bytes | None) -> None:
    assert type_of([("event_type", kind)]) is None


def test_an_event_restored_from_the_database_keeps_its_stored_id_and_type() -> None:
    event = Event._from_stored(Message("orders", 0, 0, b"k", b"{}", [("id", b"17")]), ID.bytes, b"Placed")
    assert (event.id, event.type, event.has_own_id) == (ID, "Placed", True)


@pytest.mark.parametrize("scope", ["", "a\0b", {"orders": ""}, {"orders": None}])
def test_consumer_rejects_an_empty_or_invalid_id_scope_setting(scope: str) -> None:
    with pytest.raises(UsageError, match="id_scope"):
        IdentityRules(scope=scope)
