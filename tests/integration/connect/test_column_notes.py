"""The notes about NULL and about unknown types, compared with the records of a real connector."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from fixtures.existing_outbox import ExistingOutbox, tables_connector
from fixtures.stack import Database
from outbox_connectors.connector.record_format import JSON_CONVERTER, ROUTER
from outbox_connectors.connector.table_topics import UNWRAP
from outbox_pipeline.database_checks import database_checks
from outbox_pipeline.database_checks.database_checks import ConnectorState
from support.waiting import until

CODES = {"null_as_default", "unknown_type", "unsupported_array"}
JSON = {"value.converter": JSON_CONVERTER, "value.converter.schemas.enable": "false"}
ONE_PARTITION = {"topic.creation.default.partitions": "1"}
TYPES = """
CREATE EXTENSION citext; CREATE EXTENSION hstore; CREATE EXTENSION ltree; CREATE EXTENSION cube;
CREATE TYPE address AS (zip int); CREATE TYPE mood AS ENUM ('a');
CREATE DOMAIN amount AS int DEFAULT 7; CREATE DOMAIN price AS amount; CREATE DOMAIN home AS address;
CREATE DOMAIN numbers AS int[]; CREATE TYPE span AS RANGE (subtype = float8); CREATE SEQUENCE counter
"""
# Every type that is not a table's row type, except for PostgreSQL's internal ones.
ALL_TYPES = """
SELECT format_type(t.oid, NULL) FROM pg_type AS t JOIN pg_type AS e ON t.oid IN (e.oid, e.typarray)
WHERE e.typarray <> 0 AND e.typtype <> 'p' AND (e.typtype <> 'c' OR e.typname = 'address')
    AND e.typnamespace IN ('pg_catalog'::regnamespace, 'public'::regnamespace)
    AND e.typname !~ '^(ghstore|gtsvector|ltree_gist|int2vector|oidvector)$'
"""
DEFAULTS = {
    "int": ("10", "-1", "NULL", "abs(-3)", "nextval('counter')"),
    "smallint": ("3",),
    "bigint": ("5",),
    "numeric": ("1.5",),
    "numeric(10,2)": ("1.5", "NULL"),
    "real": ("1.5",),
    "float8": ("random()",),
    "boolean": ("false",),
    "text": ("''", "md5('a')"),
    "varchar(9)": ("'a'", "NULL"),
    "uuid": ("gen_random_uuid()",),
    "date": ("current_date",),
    "time": ("'10:00'",),
    "timestamp": ("'2020-01-01'",),
    "timestamptz": ("now()",),
    "interval": ("'1 day'",),
    "inet": ("'10.0.0.1'",),
    "xml": ("'<a/>'",),
    **dict.fromkeys(("char(2)", "mood", "bytea", "citext", "ltree", "name"), ("'a'",)),
    **dict.fromkeys(("json", "jsonb", "int[]", "text[]"), ("'{}'",)),
    **dict.fromkeys(("bit", "varbit", "money", "amount"), ("'1'",)),
}
ORDERS = (
    "CREATE TYPE address AS (zip int); CREATE TABLE orders "
    "(id int PRIMARY KEY, n int NOT NULL DEFAULT 1, discount int DEFAULT 10, home address)"
)


@pytest.mark.slow
@pytest.mark.parametrize(
    "properties",
    [{}, {"transforms": "unwrap", "transforms.unwrap.type": UNWRAP, "decimal.handling.mode": "string"}],
    ids=["defaults", "unwrapped"],
)
def test_register_predicts_which_columns_debezium_omits_or_replaces_with_defaults(
    existing: ExistingOutbox, properties: dict[str, str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    existing.sql(TYPES)
    kinds = [kind for (kind,) in existing.sql(ALL_TYPES)]
    kinds += [f"{kind} DEFAULT {default}" for kind, defaults in DEFAULTS.items() for default in defaults]
    columns = {f"c{number}": kind for number, kind in enumerate(kinds)}
    with existing.database.connect() as conn:
        definitions = ", ".join(map(" ".join, columns.items()))
        conn.execute(f"CREATE TABLE wide (id int PRIMARY KEY, {definitions})".encode())

    def register(config: dict[str, str], *options: str) -> dict[str, Any]:
        Path("wide.json").write_text(json.dumps({"name": existing.name, "config": config}), "utf-8")
        done = existing.run("--json", "connectors", "register", "--file", "wide.json", *options)
        return {one["code"]: one for one in done.document()["findings"] if one["code"] in CODES}

    def predicted(*notes: dict[str, Any]) -> set[str]:
        return {columns[name.rpartition(".")[2]] for note in notes for name in note["evidence"]["columns"]}

    def replaced_and_absent(row_id: int) -> tuple[set[str], set[str]]:
        with existing.database.connect() as conn:
            conn.execute(f"INSERT INTO wide VALUES ({row_id}{', NULL' * len(columns)})".encode())  # noqa: S608

        def arrived() -> list[dict[str, Any]]:
            existing.reader.follow(re.compile(rf"{existing.name}\.public\.wide"))
            values = (json.loads(record.value or b"") for record in existing.reader.read(0.5))
            return [row for value in values if (row := value.get("after", value))["id"] == row_id]

        row, *_ = until(arrived, "the row")
        replaced = {kind for name, kind in columns.items() if row.get(name) is not None}
        return replaced, {kind for name, kind in columns.items() if name not in row}

    config = existing.config(tables_connector(**JSON, **properties))
    notes = register(config)
    absent = predicted(notes["unknown_type"], notes["unsupported_array"])
    assert replaced_and_absent(1) == (predicted(notes["null_as_default"]), absent)

    doctor = existing.run("--json", "--connector", existing.name, "doctor", exits=None).document()
    assert {one["code"] for one in doctor["findings"] if one["severity"] == "ok"} >= CODES
    status = existing.run("--json", "--connector", existing.name, "status", "--interval", "0.5", exits=None)
    assert "public.wide.c" not in status.out

    advice = " ".join(note["next_step"]["advice"] for note in notes.values())
    notes = register(config | dict(re.findall(r'([\w.]+)="(.*?)"', advice)), "--accept-change")
    assert notes.keys() == {"unsupported_array"}
    assert replaced_and_absent(2) == (set(), predicted(notes["unsupported_array"]))


def test_column_type_warnings_cover_only_columns_that_the_connector_captures(database: Database) -> None:
    with database.connect() as conn:
        conn.execute(ORDERS)

        def noted(properties: dict[str, str]) -> list[object]:
            source = database_checks.read(conn, {"plugin.name": "pgoutput", **properties}, None)
            findings = database_checks.findings(source, ConnectorState(is_new=True))
            return [finding.evidence["columns"] for finding in findings if finding.code in CODES]

        discount, home = ["public.orders.discount"], ["public.orders.home"]
        assert noted(JSON) == noted({**JSON, "snapshot.mode": "initial_only"}) == [discount, home]
        assert noted({**JSON, "column.exclude.list": r"public\.orders\.HOME"}) == [discount]
        assert noted({**JSON, "column.include.list": "public.orders.(id|home)"}) == [home]
        assert noted({"value.converter": "org.apache.kafka.connect.storage.StringConverter"}) == [home]
        # Connect ignores this option unless the connector also sets the converter.
        assert noted({"value.converter.replace.null.with.default": "false"}) == [discount, home]
        assert not noted({**JSON, "table.exclude.list": "public.orders"})
        assert not noted({**JSON, "transforms": "outbox", "transforms.outbox.type": ROUTER})

        conn.execute(
            "CREATE TABLE items (id int PRIMARY KEY); CREATE PUBLICATION dbz_publication FOR TABLE items"
        )
        assert not noted(JSON)


@pytest.mark.slow
@pytest.mark.parametrize(("properties", "operations"), [({}, "c"), ({"skipped.operations": "none"}, "tc")])
def test_debezium_publishes_a_table_truncation_only_if_configured_to(
    existing: ExistingOutbox, properties: dict[str, str], operations: str
) -> None:
    config = tables_connector(**JSON, **ONE_PARTITION, **properties)
    existing.start_tables("CREATE TABLE items (id int PRIMARY KEY)", config)
    existing.sql("TRUNCATE items; INSERT INTO items VALUES (1)")
    seen: set[str] = set()

    def arrived() -> bool:
        existing.reader.follow(re.compile(rf"{existing.name}\.public\.items"))
        seen.update(json.loads(record.value or b"")["op"] for record in existing.reader.read(0.5))
        return seen >= set(operations)

    until(arrived, "the records")
    assert seen == set(operations)
