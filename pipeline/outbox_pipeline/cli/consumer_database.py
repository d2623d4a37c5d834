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

    Raises Refused if an untrusted role owns one of the tables, or if using a table would run such a role's
    code, for example a trigger. Errors from `postgres.connect` propagate.

    The connection can go through a pooler. Table names without a schema are resolved with the session's
    search_path, as they are in consumers.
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
