"""Sample PostgreSQL for a slot without an outbox. Reads only catalogs and statistics."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from math import inf
from typing import Any, Final

import psycopg

from outbox_pipeline import sql
from outbox_pipeline.errors import Unreachable
from outbox_pipeline.servers import captured_tables, catalog
from outbox_pipeline.servers.positions import publication_of
from outbox_pipeline.watch.sources.postgres import (
    LOCK_TIMEOUT,
    SETTINGS,
    STATEMENT_TIMEOUT,
    read,
    sample_statement,
)
from outbox_pipeline.watch.sources.relay import first
from outbox_pipeline.watch.sources.sample import PostgresSample

TABLES_SECONDS: Final = 60.0  # a new table may be noticed this late


class TablesSource:
    """Samples the server, and counts the changes in the tables that a connector's `config` captures.

    Not thread-safe. The connection is opened lazily and reopened if it is lost.
    """

    def __init__(self, connect: Callable[[], psycopg.Connection[Any]], config: Mapping[str, str]) -> None:
        self._connect, self._config = connect, config
        self._conn: psycopg.Connection[Any] | None = None
        self._tables: list[int] = []
        self._listed_at = -inf

    def look(self) -> PostgresSample:
        """Read the state of the server and its slots. Raises Unreachable."""
        try:
            if self._conn is None or self._conn.closed:
                self._conn = self._connect()
                timeouts = {"statement_timeout": STATEMENT_TIMEOUT, "lock_timeout": LOCK_TIMEOUT}
                self._conn.execute(sql.get("watch_session"), timeouts)
            return self._look(self._conn)
        except psycopg.Error as error:
            self.close()
            problem = " ".join(str(error).split()) or type(error).__name__
            raise Unreachable(f"PostgreSQL did not answer the status query: {problem}") from error

    def close(self) -> None:
        """Close the connection. The next sample opens a new one."""
        if self._conn is not None:
            self._conn.close()
        self._conn = None

    def _look(self, conn: psycopg.Connection[Any]) -> PostgresSample:
        if time.monotonic() - self._listed_at >= TABLES_SECONDS:
            self._tables = [table.oid for table in captured_tables.read(conn, self._config).captured]
            self._listed_at = time.monotonic()
        major = conn.info.server_version // 10000
        no_outbox = catalog.publication_values(publication_of(self._config), None, members=False)
        values = {**no_outbox, "settings": list(SETTINGS), "ticker": ""}
        document = first(conn.execute(sample_statement(), values, prepare=True))
        sample = read(document, first(conn.execute(sql.get("read_publication", major), values, prepare=True)))
        if document["server"]["may_list_wal"]:
            wal = int(first(conn.execute(sql.get("watch_wal_size"), prepare=True)))
            sample = replace(sample, server=replace(sample.server, wal_dir_bytes=wal))
        changed = first(conn.execute(sql.get("watch_changed_rows"), {"tables": self._tables}, prepare=True))
        return replace(sample, changed_rows=changed)
