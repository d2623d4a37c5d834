from __future__ import annotations

import pytest
from confluent_kafka import Message

from outbox_connectors.shared.kafka.record_headers import Headers, header_value, read_headers


class Unreadable:
    """A record whose header has a name that is no UTF-8, as confluent-kafka 2.16.1 answers for it."""

    def __init__(self, error: type[Exception]) -> None:
        self._error = error
        self._headers: Headers | None = None
        self.asked = 0

    def headers(self) -> Headers:
        """Raise, as the client does the first time."""
        if self._headers is not None:
            return self._headers
        self.asked += 1
        if self._error is UnicodeDecodeError:
            b"\xff".decode()
        raise self._error("<method 'headers'> returned a result with an exception set")

    def set_headers(self, value: Headers) -> None:
        """Replace the headers."""
        self._headers = value


@pytest.mark.parametrize("error", [SystemError, UnicodeDecodeError])
def test_unreadable_kafka_headers_return_none_instead_of_raising(error: type[Exception]) -> None:
    assert read_headers(Unreadable(error)) is None


def test_unreadable_kafka_headers_are_requested_from_the_client_only_once() -> None:
    """The second answer holds NULL pointers, see `give_up_headers`."""
    record = Unreadable(SystemError)
    assert [read_headers(record) for _ in range(3)] == [None, None, None]
    assert record.asked == 1


def test_reading_kafka_headers_keeps_their_order_and_duplicates() -> None:
    written: Headers = [("b", b"1"), ("a", None), ("b", b"2")]
    assert read_headers(Message("topic", 0, 0, b"", b"", written)) == written


def test_a_record_without_headers_gives_an_empty_header_list() -> None:
    assert read_headers(Message("topic", 0, 0, b"", b"", None)) == []


def test_header_lookup_returns_the_first_match_regardless_of_position() -> None:
    headers: Headers = [("other", b"0"), ("id", b"1"), ("id", b"2")]
    assert header_value(headers, "id", 0) == b"1"
    assert header_value(headers, "id", 1) == b"1"
    assert header_value(headers, "absent", 0) is None
    assert header_value([("id", "text")], "id", 0) == b"text"
