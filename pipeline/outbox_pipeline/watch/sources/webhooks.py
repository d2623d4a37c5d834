"""Read the current state of the webhook endpoints from a consumer's inbox tables.

The inbox and the outbox may be in different databases.
"""

from __future__ import annotations

import psycopg
from psycopg.conninfo import make_conninfo
from psycopg.rows import TupleRow
from psycopg.sql import SQL, Identifier

from outbox_connectors.definition import Definition
from outbox_connectors.errors import Failed
from outbox_pipeline import sql
from outbox_pipeline.servers import postgres, trust
from outbox_pipeline.watch.sources.sample import EndpointSample, WebhooksSample


class WebhooksSource:
    """Reads the status of the webhook endpoints from PostgreSQL.

    It keeps one connection open, and reconnects after an error.
    """

    def __init__(self, definition: Definition) -> None:
        self._watched = watched = definition.watch.webhooks
        self._dsn = watched.dsn or definition.postgres.admin
        self._database = None if watched.dsn else definition.postgres.database
        self._view = Identifier(*f"{watched.inbox}_webhook_status".split(".", 1))
        self._conn: psycopg.Connection[TupleRow] | None = None

    def look(self) -> WebhooksSample:
        """Read the state of every webhook endpoint. Raises OutboxError on failure."""
        try:
            return self._read()
        except psycopg.errors.UndefinedTable:
            raise Failed(
                f"{self._watched.inbox} has no tables for webhooks",
                remedy="check watch.webhooks, or run outboxctl inbox init --webhooks",
            ) from None
        except psycopg.Error as error:
            self.close()
            raise postgres.failure(error) from error

    def _read(self) -> WebhooksSample:
        conn = self._conn = self._conn or postgres.connect(
            self._dsn, application_name="outboxctl watch webhooks", dbname=self._database, pooler=True
        )
        trust.refuse_first(trust.find_untrusted(conn, [self._view.as_string(None)]))
        rows = conn.execute(SQL(sql.get("watch_webhook_endpoints")).format(webhook_status=self._view))
        info = conn.info
        conninfo = make_conninfo(host=info.host, port=info.port, dbname=info.dbname)
        return WebhooksSample(self._watched.inbox, conninfo, tuple(EndpointSample(*row) for row in rows))

    def close(self) -> None:
        """Close the database connection."""
        if self._conn is not None:
            self._conn.close()
            self._conn = None
