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
    """Name the database of a session, which may come from the environment."""
    return f"database {conn.info.dbname} at {conn.info.host}:{conn.info.port}"


def connect(dsn: str, command: str, table: str) -> psycopg.Connection[TupleRow]:
    """Open a session, also through a pooler, after checking that the inbox tables are trusted.

    Names without a schema are resolved by the session's search_path, as in consumers. Raises Refused if a
    table belongs to an untrusted role or would run its code, and the errors of `postgres.connect`.
    """
    conn = postgres.connect(Secret(dsn), application_name=f"outboxctl {command}", pooler=True)
    try:
        names = [*sql.tables(table).values(), jobs.job(table), jobs.worker(table)]
        names += map(sql.table, webhook_tables.names(table).values())
        trust.refuse_first(trust.find_untrusted(conn, [name.as_string(None) for name in names]))
    except BaseException:
        conn.close()
        raise
    return conn
