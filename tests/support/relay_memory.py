"""Write a backlog of large events, and measure the memory that a relay needs for it."""

from __future__ import annotations

from typing import Final

import psutil

from fixtures.relay import Relayed
from outbox_connectors.record import MAX_PAYLOAD_BYTES
from support.waiting import PATIENCE_SECONDS, until

LARGEST: Final = MAX_PAYLOAD_BYTES - 2  # characters of a JSON string
# PostgreSQL stores these values in a hundredth of their size.
_INSERT: Final = """
    INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, event_version, payload, occurred_at)
    SELECT gen_random_uuid(), %(type)s, n %% 199, 'Placed', 1, to_jsonb(repeat('x', %(size)s)), now()
    FROM generate_series(1, %(count)s) AS n
    RETURNING id::text, aggregate_id, position
"""


def write_backlog(relayed: Relayed, count: int, size: int, aggregate_type: str = "order") -> None:
    with relayed.connect() as conn:
        rows = conn.execute(_INSERT, {"type": aggregate_type, "size": size, "count": count})
        relayed.written |= {event: (f"{aggregate_type} {key}", position) for event, key, position in rows}


def peak_megabytes(relayed: Relayed) -> float:
    """Publish and compare the backlog in one process, and return its largest resident size."""
    process = relayed.start("--until-empty")
    measured, peak = psutil.Process(process.pid), 0

    def has_exited() -> bool:
        nonlocal peak
        peak = max(peak, measured.memory_info().rss)
        return process.poll() is not None

    until(has_exited, "the relay's exit")
    assert process.wait(PATIENCE_SECONDS) == 0
    return peak / 1e6
