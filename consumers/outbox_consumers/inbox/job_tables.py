"""Name, create and check the tables of the durable inbox."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Any

import psycopg
from psycopg.sql import Identifier, Literal

from outbox_connectors.shared.postgres.drivers import Steps
from outbox_connectors.shared.text.shell import outboxctl
from outbox_consumers import sql
from outbox_consumers.errors import InboxDenied, InboxUnusable
from outbox_consumers.inbox.claims import DEFAULT_TABLE, cursor_of
from outbox_consumers.inbox.schema import Step, find_missing_tables


def channel(inbox: str, consumer: str) -> str:
    """Return the fixed-length name of the NOTIFY channel that announces new jobs.

    The name ignores the inbox's schema, so qualified and unqualified table names give the same channel.
    """
    name = inbox.split(".", 1)[-1]
    return "durable_" + hashlib.sha256(f"{name}\0{consumer}".encode()).hexdigest()[:24]


def steps(table: str = DEFAULT_TABLE, roles: Sequence[str] = ()) -> tuple[Step, ...]:
    """Return the idempotent steps that a durable inbox needs after `schema.steps`.

    They create the table of workers and the function that finishes a job.
    """
    planned = [
        Step("table", f"{table}_worker", sql.compose("durable_create_worker", table).decode()),
        Step("function", f"{table}_finish_job", _create_function(table)),
    ]

    # The identity columns need no grant of their own (PostgreSQL docs, CREATE TABLE).
    for role in roles:
        for name, statement in ("worker", "durable_grant"), ("finish_job", "durable_grant_finish_job"):
            grant = sql.compose(statement, table, role=sql.role(role))
            planned.append(Step("rights", f"of {role} on {table}_{name}", grant.decode()))
    return tuple(planned)


def _create_function(table: str) -> str:
    job_without_schema = Identifier(f"{table.split('.', 1)[-1]}_job")
    return sql.compose("durable_create_finish_job", table, job=job_without_schema).decode()


def function_is_outdated(table: str) -> str:
    """Return an SQL condition that holds if this role should create or replace the function of `steps`."""
    _, body, _ = _create_function(table).split("$finish_job$")
    digest = hashlib.md5(body.encode(), usedforsecurity=False).hexdigest()
    values = {"function": Literal(_function_signature(table)), "digest": Literal(digest)}
    return sql.compose("durable_is_function_outdated", table, **values).decode().strip()


def missing(conn: psycopg.Connection[Any], table: str = DEFAULT_TABLE) -> tuple[str, ...]:
    """Return the names of the tables of the durable inbox that do not exist."""
    return find_missing_tables(conn, (f"{table}_job", f"{table}_worker"))


def _function_signature(table: str) -> str:
    """Return the quoted name and argument types of the function that finishes a job, for to_regprocedure."""
    return sql.table(f"{table}_finish_job").as_string(None) + "(text, bigint, integer, bigint, boolean)"


def require_function(conn: psycopg.Connection[Any], table: str) -> None:
    """Raise InboxUnusable unless the function that finishes a job exists, is trusted and may be called."""
    name = f"{table}_finish_job"
    wanted = {"function": _function_signature(table), "job": sql.table(f"{table}_job").as_string(None)}
    found = cursor_of(conn).execute(sql.get("durable_check_finish_job"), wanted).fetchone()
    if found is None:
        raise InboxUnusable(
            f"there is no function {name}",
            remedy=f"run {outboxctl('inbox init --durable')} as the inbox's owner",
        )

    may_call, is_trusted = found
    if not is_trusted:
        raise InboxUnusable(
            f"the function {name} belongs to a role that does not own {table}_job",
            remedy=f"drop the function, and run {outboxctl('inbox init --durable')} as the inbox's owner",
        )
    if not may_call:
        raise InboxDenied(
            f"missing rights on the function {name}: EXECUTE is needed",
            remedy=f"run {outboxctl('inbox init --durable --grant <this role>')}",
        )


def require_trigger_steps(table: str) -> Steps[None]:
    """Raise InboxUnusable unless the job table has its trigger, without which a timer would block its key."""
    if not (yield sql.get("durable_find_trigger"), {"job": sql.table(f"{table}_job").as_string(None)}):
        raise InboxUnusable(
            f"{table}_job lacks its trigger place_job, or the trigger is disabled",
            remedy=f"run {outboxctl('inbox init --durable')} as the inbox's owner",
        )
