"""Fill an inbox as a consumer would have done."""

from __future__ import annotations

from typing import Any

import psycopg
from psycopg.sql import SQL, Identifier

from outbox_consumers import inbox_script

_ADD_GROUP = "INSERT INTO {} VALUES (%s, 'cluster', %s, jsonb_build_object()) ON CONFLICT DO NOTHING"
_ADD_DEAD_LETTERS = """
INSERT INTO {} (consumer, event_id, event_type, topic, partition, "offset", payload, headers, attempts,
    first_failed_at, last_failed_at, error)
SELECT %s, gen_random_uuid(), 'Placed', 'orders', 0, n, 'private', '[]', 1, now(), now(), 'rejected'
FROM generate_series(1, %s) AS n
"""


def add_dead_letters(
    conn: psycopg.Connection[Any], table: str, *, consumer: str, group: str, count: int
) -> None:
    """Create the inbox if necessary, record that the consumer reads with `group`, and add dead letters."""
    conn.execute(inbox_script(table).encode())
    conn.execute(SQL(_ADD_GROUP).format(Identifier(*f"{table}_group".split("."))), (consumer, group))
    dead_letters = Identifier(*f"{table}_dead_letter".split("."))
    conn.execute(SQL(_ADD_DEAD_LETTERS).format(dead_letters), (consumer, count))
