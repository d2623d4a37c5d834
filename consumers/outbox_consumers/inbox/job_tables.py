"""The tables of the durable inbox: their names, how they are created, and whether they exist."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Any, Final

import psycopg
from psycopg import sql as composing

from outbox_consumers import sql
from outbox_consumers.inbox.claims import DEFAULT_TABLE
from outbox_consumers.inbox.schema import Step, missing_tables

# Maps the kind of job that an index covers to the statement that creates the index.
INDEXES: Final = {
    "ready": "durable_create_ready_index",
    "head": "durable_create_head_index",
    "behind": "durable_create_behind_index",
    "new": "durable_create_new_index",
    "later": "durable_create_later_index",
    "leased": "durable_create_leased_index",
    "ended": "durable_create_ended_index",
}
# PostgreSQL truncates names to 63 bytes; two truncated names could be the same.
_MAX_BASE_BYTES: Final = 40


def job(inbox: str) -> composing.Identifier:
    """Return the quoted name of an inbox's table of jobs."""
    return sql.table(f"{inbox}_job")


def worker(inbox: str) -> composing.Identifier:
    """Return the quoted name of an inbox's table of workers."""
    return sql.table(f"{inbox}_worker")


def compose(name: str, inbox: str) -> bytes:
    """Return a statement of the job queue with its table names filled in."""
    return sql.compose(name, job=job(inbox), worker=worker(inbox))


def channel(inbox: str, consumer: str) -> str:
    """Return the fixed-length name of the NOTIFY channel that announces new jobs.

    The name ignores the inbox's schema, so qualified and unqualified table names give the same channel.
    """
    name = inbox.split(".", 1)[-1]
    return "durable_" + hashlib.sha256(f"{name}\0{consumer}".encode()).hexdigest()[:24]


def steps(table: str = DEFAULT_TABLE, roles: Sequence[str] = ()) -> tuple[Step, ...]:
    """Return the idempotent steps that create the job and worker tables, their indexes and grants."""
    indexes = (
        Step("index", name, _index(statement, table, name))
        for statement, name in zip(INDEXES.values(), index_names(table), strict=True)
    )
    grants = (
        Step("rights", f"of {role} on {table}_job", _grant(table, role)) for role in roles
    )  # the identity columns need no grant of their own (PostgreSQL docs, CREATE TABLE)
    return (
        Step("table", f"{table}_job", sql.compose("durable_create_job", job=job(table)).decode()),
        *indexes,
        Step("table", f"{table}_worker", sql.compose("durable_create_worker", worker=worker(table)).decode()),
        *grants,
    )


def missing(conn: psycopg.Connection[Any], table: str = DEFAULT_TABLE) -> tuple[str, ...]:
    """Return the names of the tables of the durable inbox that do not exist."""
    return missing_tables(conn, (f"{table}_job", f"{table}_worker"))


def index_names(table: str) -> tuple[str, ...]:
    """Return the names of the job table's indexes, in the order of INDEXES."""
    return tuple(index_name(table, f"job_{kind}") for kind in INDEXES)


def index_name(table: str, suffix: str) -> str:
    """Return an index name of the form `<table>_<suffix>`, without the table's schema.

    PostgreSQL limits names to 63 bytes. A long table name is therefore shortened with a hash, and `suffix`
    must not exceed 22 bytes.
    """
    base = table.split(".", 1)[-1]
    if len(base.encode()) > _MAX_BASE_BYTES:
        base = f"{base[:10]}_{hashlib.sha256(base.encode()).hexdigest()[:16]}"
    return f"{base}_{suffix}"


def _index(statement: str, table: str, name: str) -> str:
    return sql.compose(statement, job=job(table), index=composing.Identifier(name)).decode()


def _grant(table: str, role: str) -> str:
    return sql.compose("durable_grant", job=job(table), worker=worker(table), role=sql.role(role)).decode()
