"""Every statement in the pipeline's sql folder is understood by every server it is meant for."""

from __future__ import annotations

import re
import string
from collections.abc import Callable
from dataclasses import replace
from datetime import date
from typing import LiteralString

import psycopg
import pytest
from psycopg import sql
from psycopg.pq import ExecStatus

from outbox_connectors.definition import OutboxColumns, Payload, RowPolicy, TableName
from outbox_connectors.record import WRITTEN
from outbox_connectors.shared.postgres.statements import variants
from outbox_consumers.inbox import job_tables, schema
from outbox_consumers.webhooks import webhook_tables
from outbox_pipeline import provision
from outbox_pipeline import sql as statements
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.outbox_table import OutboxTable, insertion
from outbox_pipeline.provision import tables
from outbox_pipeline.reconciliation import OutboxRow, Reconciler, ResumePoint
from outbox_pipeline.reconciliation.checkpoint import Checkpoint
from outbox_pipeline.reconciliation.position_set import PositionSet
from outbox_pipeline.reconciliation.rows import Rows, open_session, read_state
from outbox_pipeline.relay import relay_objects
from outbox_pipeline.relay.worker_session import identifiers
from outbox_pipeline.servers.postgres import (
    auxiliary_tables,
    catalog,
    live_table,
    outbox_shape,
    row_format,
    server_major,
)
from outbox_pipeline.servers.postgres.outbox_shape import EVERY_ROW, IdKind, OutboxShape
from outbox_pipeline.servers.postgres.row_format import RowFormat
from outbox_pipeline.servers.state.relay_names import relay_names
from outbox_pipeline.sql import inserts
from support.fewer_majors import by_default_on
from support.harness import Site

pytestmark = pytest.mark.matrix

NAMES = sorted(variants(statements.__name__))
# These are put together at run time, so the test of the reconciliation's queries runs them instead.
NAMES = [name for name in NAMES if not name.startswith(("reconcile_", "checkpoint_", "write_off_"))]
NAMES.remove("relay_blocked_condition")  # only a part of other statements
OF_THE_RELAY = (
    "relay_",
    "switch_",
    "replay_read",
    "watch_relay_state",
    "watch_dead_letters",
    "watch_relay_oldest",
)
RELAY_QUERIES = {name for name in NAMES if name.startswith(OF_THE_RELAY) and "create" not in name}
INSERTS: dict[str, Callable[[Payload | None], LiteralString]] = {
    "add_event": inserts.add_event,
    "add_events": inserts.add_events,
}
INSERTS["add_event_once"] = lambda payload: inserts.add_event(payload, once=True)
TODAY = date(2026, 11, 29)
BYTEA = TableName("public", "outbox_bytea")
# What the placeholders of a statement stand for, where it is no identifier.
LITERALS = {"slot", "password", "first", "behind", "operations", "aggregate_type_pattern", "comment"}
LITERALS |= {"dotted", "underscored", "snapshot"}
EMBEDDED = ("read_slots", "read_transactions", "read_publication_comments", "watch_find_denied")
WORDS = {
    **{name: sql.SQL(statements.get(name)) for name in EMBEDDED},
    **dict.fromkeys(("checkpoint", "system_identifier", "wal_position", "identity"), sql.NULL),
    "oids": sql.Literal("{}"),
    "outbox_counts": sql.SQL(statements.get("watch_row_counts")).format(oids=sql.Literal("{}")),
    "names": sql.Literal("pg_class"),
    "quote": sql.SQL("$$"),
    "dedup": sql.SQL("outbox_dedup"),
    "partition_by": sql.SQL("PARTITION BY RANGE (occurred_at)"),
    "payload_type": sql.SQL("jsonb"),
    "payload_on_the_wire": sql.SQL("payload::text"),
    "type": sql.SQL("text"),
    "failover": sql.SQL("true"),
    "of_shard": sql.SQL("true"),
    "newest": sql.SQL("32"),
    "condition": sql.SQL("true"),
    "columns": sql.SQL("position"),
    "texts": sql.SQL(""),
    "header_column_definitions": sql.SQL("tenant_id text,"),
    "number": sql.SQL("position"),
    "moment": sql.SQL("now()"),
    "deletable": sql.SQL("true"),
    "relayed_at": sql.SQL("NULL"),
    "cause": sql.SQL("NULL"),
    "job": sql.Identifier("inbox_job"),
    "positions": sql.Identifier("inbox_position"),
}


def test_every_pipeline_sql_statement_is_accepted_by_postgres(site: Site) -> None:
    """Let the server parse and analyse each; statements that change objects are only parsed by it."""
    with site.admin() as conn:
        provision.apply_postgres(Pipeline(conn, site.definition))
        for statement in tables.ddl(
            replace(site.definition.outbox, payload=Payload.BYTEA, table=BYTEA), TODAY
        ):
            conn.execute(statement)
        conn.execute(
            "CREATE TABLE x (id bigint, event_id uuid, consumer text, reason text, selection text,"
            " events bigint, publisher text, why text, only_row boolean, since timestamptz, slot text,"
            " code text, cause text, position bigint, noted_at timestamptz, closed_at timestamptz,"
            " closed_by text, event_ids text[], group_id text)"
        )  # what other names stand for
        conn.execute("CREATE TEMPORARY TABLE outboxctl_found (outboxctl_id uuid)")
        schema.apply(conn, [*schema.steps(), *job_tables.steps(), *webhook_tables.steps()])
        for statement in relay_ddl(row_format.read(conn, site.definition)):
            conn.execute(statement)
        ours = [name for name in NAMES if not (name in RELAY_QUERIES and name.endswith("_adopted"))]
        if server_major(conn) < 15:
            ours.remove("watch_read_spill_file_bytes")
        refused = {name: reason for name in ours if (reason := _refusal(conn, site, name))}
    assert not refused, "\n".join(f"{name}: {reason}" for name, reason in refused.items())


# Tables as others have them: the statement that creates one, its columns by the contract's names, its ids.
ADOPTED = {
    "quoted names, bigint ids, time without zone, bytea": (
        """CREATE TABLE "App"."Outbox Entries" (
            "Id" bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, "Kind" varchar(50) NOT NULL,
            "100% Key" uuid NOT NULL, "Type" text NOT NULL, "Payload" bytea,
            "At" timestamp NOT NULL DEFAULT now()
        )""",
        TableName("App", "Outbox Entries"),
        {
            "id": "Id",
            "aggregate_type": "Kind",
            "aggregate_id": "100% Key",
            "event_type": "Type",
            "payload": "Payload",
            "occurred_at": "At",
        },
        IdKind.NUMBER,
    ),
    "text ids, no time, no position, json": (
        """CREATE TABLE outbox_texts (
            message_id varchar(64) PRIMARY KEY, topic text NOT NULL, message_key text, kind text, body json
        )""",
        TableName("public", "outbox_texts"),
        {
            "id": "message_id",
            "aggregate_type": "topic",
            "aggregate_id": "message_key",
            "event_type": "kind",
            "payload": "body",
        },
        IdKind.TEXT,
    ),
    "Debezium's default": (
        """CREATE TABLE outboxevent (
            id uuid PRIMARY KEY, aggregatetype varchar(255) NOT NULL, aggregateid varchar(255) NOT NULL,
            type varchar(255) NOT NULL, payload jsonb, "timestamp" timestamptz DEFAULT now()
        )""",
        TableName("public", "outboxevent"),
        {
            "id": "id",
            "aggregate_type": "aggregatetype",
            "aggregate_id": "aggregateid",
            "event_type": "type",
            "payload": "payload",
            "occurred_at": "timestamp",
        },
        IdKind.UUID,
    ),
}


@pytest.mark.parametrize("shape", ADOPTED)
@by_default_on(14, 19)
def test_outbox_sql_statements_are_valid_with_custom_columns(site: Site, shape: str) -> None:
    """Every statement that names columns by places is understood on tables that applications have."""
    create, table, columns, kind = ADOPTED[shape]
    outbox = replace(site.definition.outbox, table=table, columns=OutboxColumns(**columns))
    of_outbox = [name for name in NAMES if {"id", "packed_id", "position"} & _fields(name)]
    of_outbox = [name for name in of_outbox if not name.startswith(OF_THE_RELAY)]
    assert len(of_outbox) > 8
    with site.admin() as conn:
        conn.execute('CREATE SCHEMA "App"')
        conn.execute(create)
        found = outbox_shape.read(conn, outbox)
        assert found.id_kind is kind
        queries = {name: _filled(statements.get(name, server_major(conn)), found) for name in of_outbox}

        outbox = replace(outbox, add_position=kind is not IdKind.NUMBER, add_constraints=True)
        if kind is IdKind.NUMBER:
            outbox = replace(outbox, payload=Payload.BYTEA)
        for statement in tables.plan(
            live_table.read(conn, table), outbox, catalog.read_rights(conn, table.schema), TODAY
        ).sql:
            conn.execute(statement)
        rows = row_format.read(conn, replace(site.definition, captured=outbox))
        for statement in relay_ddl(rows):
            conn.execute(statement)
        queries |= {name: _of_relay(name, rows) for name in RELAY_QUERIES if f"{name}_adopted" not in NAMES}
        refused = {name: reason for name, query in queries.items() if (reason := _prepared(conn, query))}
    assert not refused, "\n".join(f"{name}: {reason}" for name, reason in refused.items())


@pytest.mark.parametrize("shape", [None, *ADOPTED])
@by_default_on(14, 19)
def test_reconciliation_queries_run_on_every_outbox_table_layout(site: Site, shape: str | None) -> None:
    definition, one = site.definition, PositionSet.of([1])
    with site.admin() as conn:
        provision.apply_postgres(Pipeline(conn, definition))
        if shape:
            create, table, columns, _ = ADOPTED[shape]
            conn.execute('CREATE SCHEMA "App"')
            conn.execute(create)
            outbox = replace(definition.outbox, table=table, columns=OutboxColumns(**columns))
            definition = replace(definition, captured=outbox)
        else:
            for statement in relay_ddl(row_format.read(conn, definition)):
                conn.execute(statement)
        found = open_session(conn, definition, 100)
        state = read_state(conn, definition, found)
        assert (state.ids_indexed, state.sequence is not None) == (bool(shape), "position" in found.columns)
        event_id = b"0" * 32 if found.id_kind is IdKind.UUID else b"1"
        for indexed in (True, False):
            rows = Rows(conn, definition, found, replace(state, ids_indexed=indexed))
            assert rows.match("topic", [event_id], [b""], [b"digest"], (1, 9)).numbers == []
        with conn.transaction():
            assert not any(
                (
                    rows.read_by_topic(1, 9),
                    list(rows.read_batches(one)),
                    rows.read_first_after(0),
                    rows.read_dead_letters(),
                )
            )
            assert not any(
                (
                    *rows.read_compacted("topic", one, one, (1, 9), 1),
                    rows.read_numbers_of([event_id.decode()]),
                )
            )
            assert rows.read_log_end() > 0
            resumed = ResumePoint(Checkpoint(position=9), one).condition(found)
            assert not Rows(conn, definition, found, state, resumed).read_by_topic(1, 9)
            assert not any(
                (
                    rows.read_fingerprint(1),
                    list(rows.read_keys_and_times(one, keyed=True)),
                    rows.read_written_off(one),
                )
            )
            assert not rows.read_latest_others([OutboxRow(event_id.decode(), 1, "topic", "key")])
            same = rows.read_unchanged_in(conn)
            assert not conn.execute(
                found.statement("prune_count", moment=sql.SQL("now()"), deletable=same.among(one)),
                {**EVERY_ROW, "before": None},
            ).fetchall()[0][1]
            if not shape:
                same.write_off(one, "a reason")
    with Reconciler(definition) as reconciler:
        assert bool(reconciler.status().unavailable) == (state.sequence is None)


def test_sql_for_the_default_outbox_has_no_extra_quoting_or_casts() -> None:
    """An outbox of ours is asked in the contract's words: nothing is quoted, cast or computed besides."""
    places = OutboxShape(TableName("public", "outbox")).places()
    assert {name: places[name].as_string(None) for name in ("id", "occurred_at", "id_type", "packed_id")} == {
        "id": "id",
        "occurred_at": "occurred_at",
        "id_type": "uuid",
        "packed_id": "uuid_send(id)",
    }


def _fields(name: str) -> set[str]:
    text = statements.get(name)
    return {field for _, field, _, _ in string.Formatter().parse(text) if field}


def _of_relay(name: str, rows: RowFormat) -> sql.Composed:
    places = identifiers(relay_names(rows.definition), rows, 8)
    return sql.SQL(statements.get(name)).format(unroutable="x", **places)


def relay_ddl(rows: RowFormat) -> tuple[sql.Composed, ...]:
    nothing = relay_objects.RelayObjects(False, False, False, False, False, None, False, False, False)
    names, options = relay_names(rows.definition), relay_objects.SetUpOptions(8)
    return relay_objects.plan_objects(nothing, None, names, rows, options).sql


def _refusal(conn: psycopg.Connection, site: Site, name: str) -> str:
    if name in INSERTS:
        table = site.definition.outbox.table
        forms = ((Payload.JSONB, table), (None, table), (Payload.BYTEA, BYTEA), (None, BYTEA))
        return " ".join(
            _prepared(conn, _filled(INSERTS[name](payload), OutboxShape(into))) for payload, into in forms
        ).strip()
    if name == "add_event_elsewhere":
        fields = {column.name: column.name for column in WRITTEN}
        return _prepared(conn, sql.SQL(insertion(OutboxTable(site.definition.outbox.table, fields))))
    text = statements.get(name, server_major(conn))
    if {"entries", "published"} & _fields(name):
        return _prepared(conn, sql.SQL(catalog.publication_statement(name, server_major(conn)).decode()))
    if name in RELAY_QUERIES:
        outboxes = (replace(site.definition.outbox, rows=rows) for rows in RowPolicy)
        formats = (row_format.read(conn, replace(site.definition, captured=outbox)) for outbox in outboxes)
        return " ".join(_prepared(conn, _of_relay(name, rows)) for rows in formats).strip()
    definition = site.definition
    table = definition.heartbeat_table if name.startswith("heartbeat_") else definition.outbox.table
    table = auxiliary_tables.name(table, "dedup") if name.startswith("dedup_") else table
    return _prepared(conn, _filled(text, OutboxShape(table)))


def _prepared(conn: psycopg.Connection, filled: sql.Composable) -> str:
    result = conn.pgconn.prepare(b"", _numbered(filled.as_string(conn)).encode())
    return "" if result.status == ExecStatus.COMMAND_OK else result.error_message.decode()


def _filled(text: LiteralString, shape: OutboxShape) -> sql.Composable:
    parts = [field for _, field, _, _ in string.Formatter().parse(text) if field]
    if not parts:
        return sql.SQL(text)
    text = text.replace("{table} {key}", "{table} ({key})")
    return sql.SQL(text).format(**{field: _value(field, shape) for field in parts})


def _value(field: str, shape: OutboxShape) -> sql.Composable:
    if field in WORDS:
        return WORDS[field]
    if field in (places := shape.places()):
        return places[field]
    if field in LITERALS or field.startswith("max_") or field == "limit":
        return sql.Literal("x" if field in LITERALS else 1)
    return sql.Identifier("x")


def _numbered(text: str) -> str:
    names: list[str] = []

    def number(match: re.Match[str]) -> str:
        if match[1] not in names:
            names.append(match[1])
        return f"${names.index(match[1]) + 1}"

    return re.sub(r"%\((\w+)\)[sbt]", number, text).replace("%%", "%")
