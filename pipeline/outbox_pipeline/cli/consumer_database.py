"""Connect to a consumer's database."""

from __future__ import annotations

import psycopg
from psycopg.rows import TupleRow

from outbox_connectors.definition import Secret
from outbox_consumers import sql
from outbox_consumers.inbox import job_tables as jobs
from outbox_consumers.webhooks import webhook_tables
from outbox_pipeline.servers import postgres, trust


def location(conn: psycopg.Connection[TupleRow]) -> str:
    """Describe a connection's database name, host and port for use in messages."""
    return f"database {conn.info.dbname} at {conn.info.host}:{conn.info.port}"


def connect(dsn: str, command: str, table: str) -> psycopg.Connection[TupleRow]:
    """Connect to a consumer's database and check that its inbox tables are safe to use.

    A table is unsafe if an untrusted role owns it or has attached code to it, such as a trigger. That code
    would run with this session's privileges. Raises Refused for an unsafe table.

    `dsn` may point to a connection pooler. If `table` has no schema, it is looked up in the search_path.
    """
    conn = postgres.connect(Secret(dsn), application_name=f"outboxctl {command}", pooler=True)
    try:
        names = [*sql.tables(table).values(), jobs.worker(table), sql.table(f"{table}_parked")]
        names += map(sql.table, webhook_tables.names(table).values())
        trust.refuse_first(trust.find_untrusted(conn, [name.as_string(None) for name in names]))
    except BaseException:
        conn.close()
        raise
    return conn
