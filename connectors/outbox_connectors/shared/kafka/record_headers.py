"""Read Kafka record headers safely. All calls to `Message.headers()` go through this module."""

from __future__ import annotations

from collections.abc import Callable
from operator import methodcaller
from typing import Any, Final, Protocol, TypeAlias

# Header values are bytes when read from Kafka. They are str only in messages built by tests.
Headers: TypeAlias = list[tuple[str, str | bytes | None]]

# The errors raised for a header name that is not UTF-8. confluent-kafka 2.16.1 raises SystemError.
HEADER_ERRORS: Final = (SystemError, UnicodeDecodeError)
# Calls message.headers() in a way that raises its error here. Python code must not call that method directly:
# from the second call on, CPython (3.11 to 3.14) does not check whether it failed. It then returns an
# incomplete list, and the error appears later in an unrelated call.
ask_headers: Final[Callable[[Any], Any]] = methodcaller("headers")
# Replaces headers that cannot be read; compared by identity.
_UNREADABLE: Final[Headers] = []


class Carrier(Protocol):
    """The part of `confluent_kafka.Message` used here; this package does not depend on the Kafka client."""

    def headers(self) -> Headers | dict[str, str | bytes | None] | None:
        """Return the headers; raises one of HEADER_ERRORS if a name is not UTF-8."""

    def set_headers(self, value: Headers) -> None:
        """Replace the headers."""


def read_headers(message: Carrier) -> Headers | None:
    """Return a record's headers in order, or None if a header name is not valid UTF-8.

    Kafka allows any bytes in a header name, but confluent-kafka (2.16.1) raises SystemError unless they are
    UTF-8. This function never raises and is safe to call repeatedly. A record without headers gives an empty
    list.
    """
    try:
        answer = ask_headers(message)
    except HEADER_ERRORS:
        give_up_headers(message)
        return None
    if answer is _UNREADABLE:
        return None
    return list(answer.items()) if isinstance(answer, dict) else answer or []


def give_up_headers(message: Carrier) -> None:
    """Mark a record's headers as unreadable, so that reading them again cannot crash the process.

    Call this after reading the headers has failed because a header name is not UTF-8 (see HEADER_ERRORS).
    Otherwise, confluent-kafka 2.16.1 would next return a list that contains NULL pointers, and
    using that list causes a segmentation fault.
    """
    message.set_headers(_UNREADABLE)


def header_value(headers: Headers, name: str, expected_at: int) -> bytes | None:
    """Return the value of the header `name`, or None if it is missing.

    `expected_at` is the index at which this header usually is. That index is tried first, to save a search.
    If another header is there, the list is searched from the start.
    """
    if len(headers) > expected_at and headers[expected_at][0] == name:
        value = headers[expected_at][1]
    else:
        value = next((value for header_name, value in headers if header_name == name), None)
    return value.encode() if isinstance(value, str) else value
