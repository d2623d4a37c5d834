"""Headers of one's own: declared, written, kept by the relay's tables, and read by a handler."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any
from uuid import UUID

import psycopg
import pytest

from fixtures.relay import NewRelayed, Relayed
from fixtures.stack import Database
from outbox_connectors.definition import Definition
from outbox_connectors.definition_file.loading import loads
from outbox_connectors.errors import DefinitionError, Failed, UsageError
from outbox_pipeline import outbox
from outbox_pipeline.frameworks import ddl
from outbox_pipeline.relay import dead_letters, relay_objects
from outbox_pipeline.testing import written
from unit.connectors.definitions import MINIMAL

ORDER: Any = {"aggregate_type": "order", "aggregate_id": 42, "event_type": "Placed"}
DECLARED = "{header_columns: [tenant_id, aggregate_version, user]}"


def definition(section: str) -> Definition:
    return loads(f"{MINIMAL}\noutbox: {section}\n", source="outbox.yaml", environ={})


def migrate(database: Database, section: str) -> None:
    with database.connect() as conn:
        conn.execute(ddl.outbox_script(definition(section)).encode())


@pytest.mark.parametrize(
    ("section", "complaint"),
    [
        ("{header_columns: [Tenant]}", "lower-case"),
        ("{header_columns: [event_type]}", "uses this name"),
        ("{header_columns: [cause]}", "uses this name"),
        ("{header_columns: [a, a]}", "twice"),
        (f"{{header_columns: [{', '.join('abcdefghijklmopqr')}]}}", "the limit is 16"),
        ("{header_columns: [a], columns: {id: Id}}", "record.headers"),
    ],
)
def test_an_invalid_header_column_in_the_pipeline_definition_is_rejected(
    section: str, complaint: str
) -> None:
    with pytest.raises(DefinitionError, match=complaint):
        definition(section)


def test_every_outbox_write_function_stores_custom_headers_in_their_own_columns(database: Database) -> None:
    migrate(database, DECLARED)
    user = UUID(int=7)
    with psycopg.connect(database.conninfo) as conn:
        outbox.add(conn, {}, header_columns={"tenant_id": "a", "aggregate_version": 0}, **ORDER)
        outbox.add(conn, {}, header_columns={"user": user, "tenant_id": None}, dedup_key="k", **ORDER)
        many: Any = [{"tenant_id": "b"}, {}, {"user": "%s'"}]
        outbox.add_many(conn, [outbox.event({}, header_columns=columns, **ORDER) for columns in many])
        text, values = outbox.statement(outbox.event({}, header_columns={"user": "c"}, **ORDER), "format")
        conn.execute(text.encode(), values)
        fields = ("id", "aggregate_type", "aggregate_id", "event_type", "event_version", "occurred_at")
        table = outbox.OutboxTable("outbox", {name: name for name in fields})
        outbox.add(conn, None, header_columns={"tenant_id": "d"}, table=table, **ORDER)
        assert [event.header_columns for event in written(conn)] == [
            {"tenant_id": "a", "aggregate_version": "0"},
            {"user": str(user)},
            *many,
            {"user": "c"},
            {"tenant_id": "d"},
        ]


def test_the_error_for_an_undeclared_header_column_mentions_the_setting_to_add(database: Database) -> None:
    migrate(database, "{}")
    with psycopg.connect(database.conninfo) as conn, pytest.raises(UsageError) as raised:
        outbox.add(conn, {}, header_columns={"tenant_id": "a"}, **ORDER)
    assert "tenant_id" in str(raised.value)
    assert "outbox.header_columns" in str(raised.value)


def test_a_migration_adds_header_columns_without_a_rewrite_or_blocking_writers(database: Database) -> None:
    migrate(database, "{}")
    file = "SELECT pg_relation_filenode('outbox')"
    with psycopg.connect(database.conninfo) as conn:
        conn.execute("ALTER TABLE outbox ALTER traceparent DROP DEFAULT")
        before = conn.execute(file).fetchone()
        conn.commit()
        outbox.add(conn, {}, **ORDER)
        with pytest.raises(psycopg.errors.LockNotAvailable):
            migrate(database, DECLARED)
        conn.commit()
        migrate(database, DECLARED)
        outbox.add(conn, {}, header_columns={"tenant_id": "a"}, **ORDER)
        migrate(database, DECLARED)  # with nothing to do, it waits for no writer
        assert conn.execute(file).fetchone() == before
        defaults = "SELECT count(*) FROM pg_attrdef WHERE adrelid = 'outbox'::regclass"
        assert conn.execute(defaults).fetchone() == (7,)
        with pytest.raises(psycopg.errors.CheckViolation, match="tenant_id_fits_a_header"):
            conn.execute("UPDATE outbox SET tenant_id = repeat('x', 256)")
        conn.rollback()


def with_tenant(relayed: Relayed) -> Relayed:
    document = dict(relayed.site.document)
    document["outbox"] = {**document.get("outbox", {}), "header_columns": ["tenant_id"]}
    relayed.path.write_text(json.dumps(document))
    return replace(relayed, site=replace(relayed.site, document=document))


@pytest.mark.parametrize("declared", ["at first", "later"])
def test_header_columns_are_preserved_in_dead_letters_and_relay_history(
    new_relayed: NewRelayed, declared: str
) -> None:
    if declared == "at first":
        relayed = new_relayed(outbox={"header_columns": ["tenant_id"]})
    else:
        relayed = with_tenant(new_relayed())
        with pytest.raises(Failed, match="no column tenant_id"):
            relayed.carry()
        with relayed.site.admin() as conn:
            relay_objects.init(conn, relayed.definition, relay_objects.SetUpOptions(4), on_progress=print)
    with relayed.connect() as conn:
        event_id = outbox.add(conn, {}, header_columns={"tenant_id": "a"}, allow_autocommit=True, **ORDER)
        conn.execute("ALTER TABLE outbox DROP CONSTRAINT aggregate_type_fits_a_topic")
        conn.execute("UPDATE outbox SET aggregate_type = 'no topic'")
        assert relayed.carry() == 0
        conn.execute("UPDATE outbox_dead_letter SET aggregate_type = 'order'")
        assert dead_letters.retry(conn, relayed.definition, [str(event_id)]) == 1
    assert relayed.carry() == 1
    replayed = relayed.outboxctl("replay", "--aggregate", "order", "42", "--reason", "test")
    assert replayed.returncode == 0, replayed.stderr
    first, again = (message.headers() for message in relayed.read())
    assert first == again
    assert dict(first or ())["tenant_id"] == b"a"
