"""Generate the ids of events and jobs."""

from __future__ import annotations

from os import urandom
from uuid import UUID

from uuid_utils import uuid7

# uuid-utils puts the time and a counter first, which decide the order. Only the last bytes are random.
RANDOM_BYTES = 4


def new_id() -> UUID:
    """Generate an event id: a UUIDv7, greater than every id that this process generated before."""
    # Forked workers inherit the state of the library's random generator, and would produce the same ids.
    # Recent versions reseed it in a fork hook, but a server that forks in C, such as uWSGI, may not run that.
    return UUID(int=uuid7().int ^ int.from_bytes(urandom(RANDOM_BYTES)))
