"""The tables of the durable inbox: their names, how they are created, and whether they exist."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Any

import psycopg

from outbox_consumers import sql
from outbox_consumers.inbox.claims import DEFAULT_TABLE
from outbox_consumers.inbox.schema import Step, find_missing_tables


def channel(inbox: str, consumer: str) -> str:
    """Return the fixed-length name of the NOTIFY channel that announces new jobs.

    The name ignores the inbox's schema, so qualified and unqualified table names give the same channel.
    """
    name = inbox.split(".", 1)[-1]
    return "durable_" + hashlib.sha256(f"{name}\0{consumer}".encode()).hexdigest()[:24]


def steps(table: str = DEFAULT_TABLE, roles: Sequence[str] = ()) -> tuple[Step, ...]:
    """Return the idempotent steps that a durable inbox needs after `schema.steps`: the table of workers."""
    planned = [Step("table", f"{table}_worker", sql.compose("durable_create_worker", table).decode())]

    # The identity columns need no grant of their own (PostgreSQL docs, CREATE TABLE).
    for role in roles:
        grant = sql.compose("durable_grant", table, role=sql.role(role))
        planned.append(Step("rights", f"of {role} on {table}_worker", grant.decode()))
    return tuple(planned)


def missing(conn: psycopg.Connection[Any], table: str = DEFAULT_TABLE) -> tuple[str, ...]:
    """Return the names of the tables of the durable inbox that do not exist."""
    return find_missing_tables(conn, (f"{table}_job", f"{table}_worker"))
