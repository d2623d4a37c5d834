"""All SQL statements of the consumers, in one file per subject."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import Final, LiteralString

from psycopg import sql

from outbox_connectors.shared.postgres import statements
from outbox_connectors.shared.postgres.table_schemas import with_schema

PARKED_SUFFIX: Final = " (parked)"  # follows the consumer's name in the job table's rows of parked events
WEBHOOKS_CONSUMER: Final = "outbox-webhooks"  # the consumer in the rows of all webhook deliveries


def get(name: str, server_major: int = 0) -> LiteralString:
    """Return the text of the SQL statement `name`."""
    return statements.read(__name__, name, server_major)


def compose(name: str, inbox: str, /, **parts: sql.Composable) -> bytes:
    """Return the statement `name` with the tables of `inbox` and the other `{placeholders}` filled in."""
    for_jobs = {kind: table(f"{inbox}_{kind}") for kind in ("worker", "finish_job", "place_job")}
    terms = {"is_timer": _term("durable_is_timer"), "queue_of_key": _term("durable_queue_of_key")}
    return sql.SQL(get(name)).format(**tables(inbox) | for_jobs | terms | parts).as_bytes(None)


def _term(name: str) -> sql.SQL:
    return sql.SQL(get(name).strip())


def server_run(inbox: str) -> sql.Composed:
    """Return an expression that identifies the present run of the server (see `inbox.server_run`)."""
    return sql.SQL(get("server_run")).format(position_name=table_name(f"{inbox}_position"))


class _Composed(dict[str, bytes]):
    def __init__(self, inbox: str) -> None:
        self._inbox = inbox

    def __missing__(self, name: str) -> bytes:
        return self.setdefault(name, compose(name, self._inbox))


@lru_cache(maxsize=256)
def _statements_on(inbox: str) -> _Composed:
    return _Composed(inbox)


def of(inbox: str) -> Mapping[str, bytes]:
    """Return the SQL statements for an inbox, keyed by name. Each is composed on first use.

    Inside a handler, the table names are schema-qualified. Do not save the result for later use in a handler.
    Never pass bytes to `conn.execute`: OpenTelemetry's SQL commenter corrupts them. Decode them, or use a
    plain `psycopg.Cursor`.
    """
    return _statements_on(with_schema(inbox))


def table(name: str) -> sql.Identifier:
    """Quote `table` or `schema.table`."""
    return sql.Identifier(*name.split(".", 1))


def table_name(name: str) -> sql.Literal:
    """Return the quoted name of a table as a string, which is what `to_regclass` takes."""
    return sql.Literal(table(name).as_string(None))


def role(name: str) -> sql.Identifier:
    """Quote the name of a role."""
    return sql.Identifier(name)


def tables(inbox: str) -> dict[str, sql.Identifier]:
    """Return the quoted names of an inbox's tables, keyed by their SQL placeholder names."""
    kinds = ("dead_letter", "job", "journal", "member", "attempt", "group", "position")
    return {"inbox": table(inbox)} | {kind: table(f"{inbox}_{kind}") for kind in kinds}


def webhook_names(inbox: str) -> dict[str, str]:
    """Return the names of the two webhook tables and the status view, all prefixed with `inbox`."""
    return {kind: f"{inbox}_webhook_{kind}" for kind in ("endpoint", "attempt", "status")}
