"""Every statement that the pipeline sends to PostgreSQL: one per file, its purpose in the first line.

Values are `%(name)s` parameters, identifiers are `{name}` placeholders that callers replace with
`psycopg.sql`. A statement that differs between server versions has a file per variant: `slot_status.sql` for
every version, `slot_status_pg17.sql` from PostgreSQL 17 on.
"""

from __future__ import annotations

from typing import LiteralString

from outbox_connectors.clients import statements


def get(name: str, server_major: int = 0) -> LiteralString:
    """Return the newest variant of a statement that servers of version `server_major` support.

    Raises KeyError if there is no such file.
    """
    return statements.read(__name__, name, server_major)
