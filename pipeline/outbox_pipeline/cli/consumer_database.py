"""Reach a consumer's database, and tell which events its inbox must contain."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import click
import psycopg
from click.core import ParameterSource
from confluent_kafka import Message

from outbox_connectors.errors import AccessDenied, Failed, UsageError
from outbox_connectors.shared.text.masking import Secret
from outbox_consumers import RecordLayout, application, sql
from outbox_consumers.failures.dead_letter import describe
from outbox_consumers.inbox.claims import DEFAULT_TABLE, inbox_missing
from outbox_consumers.records.subscription import Subscription
from outbox_consumers.webhooks import webhook_tables
from outbox_pipeline.cli import project_of
from outbox_pipeline.cli.secret_options import connection_string
from outbox_pipeline.servers import Connection, postgres
from outbox_pipeline.servers.postgres import trust


def inbox_table(context: click.Context, parameter: click.Parameter, given: str) -> str:
    """Return the value of --table. Under manage.py its default is the project's inbox."""
    project = project_of(context)
    if project is not None and context.get_parameter_source("table") is ParameterSource.DEFAULT:
        return project.inbox or given
    return given


table_option = click.option(
    "--table", default=DEFAULT_TABLE, show_default=True, callback=inbox_table, help="Name of the inbox table."
)


def load_application(reference: str) -> application.Application:
    """Load MODULE:APP, looking in the current folder first."""
    sys.path.insert(0, str(Path.cwd()))
    return application.load(reference)


def location(conn: Connection) -> str:
    """Describe a connection's database name, host and port for use in messages."""
    return f"database {conn.info.dbname} at {conn.info.host}:{conn.info.port}"


def connect(dsn: str, command: str, table: str) -> Connection:
    """Connect to a consumer's database and check that its inbox tables are safe to use.

    A table is unsafe if an untrusted role owns it or has attached code to it, such as a trigger. That code
    would run with this session's privileges. Raises Refused for an unsafe table.

    `dsn` may point to a connection pooler. If `table` has no schema, it is looked up in the search_path.
    """
    conn = postgres.connect(
        Secret(dsn), application_name=f"outboxctl {command}", pooler=True, given_as=postgres.CONSUMER_DSN
    )
    try:
        names = [*sql.tables(table).values(), sql.table(f"{table}_worker")]
        names += map(sql.table, webhook_tables.names(table).values())
        trust.refuse_first(trust.find_untrusted(conn, [name.as_string(None) for name in names]))
    except BaseException:
        conn.close()
        raise
    return conn


@contextmanager
def open_inbox_session(dsn: str, command: str, table: str) -> Iterator[Connection]:
    """Connect as `connect` does, and report a missing inbox or a missing right in one line."""
    with connect(dsn, command, table) as conn:
        try:
            yield conn
        except (psycopg.errors.UndefinedTable, psycopg.errors.UndefinedColumn):
            raise inbox_missing(table, location(conn)) from None
        except psycopg.errors.InsufficientPrivilege as error:
            raise AccessDenied(
                str(error).splitlines()[0], remedy="run it as the owner of the inbox"
            ) from None


_REFERENCE: Final = re.compile(r"[\w.]+:[\w.]+")  # a connection string has "=" or "://"
# If --inbox is a DSN, the record layout is unknown, so the id and type are read from commonly used headers.
_COMMON_HEADERS: Final = RecordLayout(
    type=("header:event_type", "header:eventType", "header:type", "header:ce_type"),
    header_encoding="connect_json",
)


@dataclass(frozen=True, slots=True)
class AuditedConsumer:
    """The consumer being audited: the location of its inbox, and the events that the inbox must contain.

    Several consumers can share an inbox table, and `name` selects one of them. If `name` is None, an event
    counts as applied if any of them has handled it.
    """

    dsn: Secret
    table: str
    name: str | None
    subscription: Subscription

    def inbox_ids(self, message: Message, outbox_id: bytes) -> Sequence[bytes]:
        """Return the ids to look up in the inbox, to find out whether the consumer has applied `message`.

        A consumer may store an event under an id other than `outbox_id`, so there can be several candidates.
        The result is empty if the consumer ignores the record.

        Raises Failed if the consumer's decoder fails on the record.
        """
        try:
            ids = self.subscription.inbox_ids(message)
        except Exception as error:
            raise Failed(
                f"the application cannot decode the record: {describe(error)}",
                where=f"record {message.topic()}/{message.partition()}/{message.offset()}",
                remedy="run the audit where the application's decoder works",
            ) from error
        return (*ids, outbox_id) if ids and outbox_id not in ids else ids


def load_audited_consumer(
    inbox: str,
    *,
    inbox_table: str | None,
    consumer: str | None = None,
    topics: tuple[str, ...] = (),
    types: tuple[str, ...] = (),
    id_scope: str | None = None,
) -> AuditedConsumer:
    """Describe the consumer to audit. Each option that is given overrides the application's own setting.

    Raises UsageError if a value is invalid.
    """
    found = _load_consumer(inbox)
    reads = found.subscription
    kinds = frozenset(kind.encode(errors="surrogateescape") for kind in types)
    reads = replace(reads, topics=topics or reads.topics, types=kinds or reads.types)
    if id_scope:
        reads = replace(reads, id_rules=replace(reads.id_rules, scope=id_scope))
    elif id_scope is not None:
        reads = replace(reads, unscoped=True)
    for topic in reads.topics:
        _check_pattern(topic)
    return AuditedConsumer(found.dsn, inbox_table or found.table, consumer or found.name, reads)


def _load_consumer(inbox: str) -> AuditedConsumer:
    if not _REFERENCE.fullmatch(inbox):
        dsn = Secret(connection_string(inbox, "--inbox"))
        return AuditedConsumer(dsn, DEFAULT_TABLE, None, Subscription(layout=_COMMON_HEADERS))
    app = load_application(inbox)
    return AuditedConsumer(app.dsn, app.table, app.name, app._subscription())


def _check_pattern(topic: str) -> None:
    try:
        re.compile(topic)
    except re.error as error:
        raise UsageError(
            f"topic {topic!r} is neither a name nor a regular expression: {error}",
            remedy="write --topic orders, or --topic '^shop[.]'",
        ) from None
