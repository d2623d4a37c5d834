"""Derive id, type and key from Debezium's change events for PostgreSQL, which carry none of them.

What identifies a change (measured on Debezium 3.7.1.Final, tests/integration/adopt/test_change_events.py):

- `source.lsn` is the same when a change is delivered again. `source.sequence` is not.
- One LSN can hold several changes: the rows of a snapshot, the rows that COPY writes to one page, the delete
  and the insert that a changed primary key becomes, and the tables of one TRUNCATE.
- After a restore, an LSN is used again, by a transaction with another commit time.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from hashlib import sha256
from typing import Any, Final

from outbox_consumers.errors import UnreadablePayload

# Only inserts and snapshot rows share an LSN within a table. They are told apart by the whole row, because
# the key may be missing, or not unique (message.key.columns).
_BY_ROW: Final = ("c", "r")


def change_id(key: Any, value: Any) -> str:
    """Return the id of a change, given its decoded key and value. Raises UnreadablePayload."""
    source, operation = _source(value), value["op"]
    place = [source.get(name) for name in ("db", "schema", "table", "lsn", "txId", "ts_ms")]
    row = value.get("after") if operation in _BY_ROW else None
    return sha256(_canonical([place, operation, key, row]).encode()).hexdigest()[:40]


def change_type(value: Any) -> str:
    """Return the changed table as `schema.table`. Raises UnreadablePayload."""
    source = _source(value)
    return f"{source.get('schema')}.{source['table']}" if source.get("table") else "message"


def change_key(key: Any) -> str | None:
    """Return the row's key as compact JSON with sorted members; None for a table without a key."""
    return None if key is None else _canonical(key)


def _source(value: Any) -> Mapping[str, Any]:
    source = value.get("source") if isinstance(value, Mapping) and "op" in value else None
    if not isinstance(source, Mapping) or source.get("connector") != "postgresql":
        raise UnreadablePayload(
            "the value is no change event of Debezium for PostgreSQL: it lacks op or source, which a "
            "transformation such as ExtractNewRecordState removes"
        )
    return source


def _canonical(decoded: Any) -> str:
    # A decoder such as Avro's also returns bytes, Decimal and datetime.
    return json.dumps(decoded, sort_keys=True, separators=(",", ":"), default=str)
