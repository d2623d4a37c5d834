"""Heartbeat tables are identified by the connector's configuration, not by a word in their names."""

from __future__ import annotations

from dataclasses import replace

import pytest

from outbox_connectors import checks
from outbox_connectors.connector.config_view import View
from outbox_connectors.connector.record_format import ROUTER
from outbox_connectors.findings import NextStep
from outbox_pipeline.database_checks import captured_table, missing_heartbeat
from outbox_pipeline.servers.postgres.captured_tables import HEARTBEAT_QUERY, SourceTable
from support.source_databases import CONFIG, MODE, NEW, ORDERS, check, database

ROUTED = {"transforms": "outbox", "transforms.outbox.type": ROUTER}


def table(name: str) -> SourceTable:
    return replace(ORDERS, oid=2, name=name, quoted=name, root=name)


@pytest.mark.parametrize(
    ("name", "properties", "expected"),
    [
        ("public.device_heartbeats", {}, False),
        ("public.heartbeat", {}, False),
        ("public.heartbeat", {HEARTBEAT_QUERY: "UPDATE heartbeat SET at = now()"}, True),
        ("public.heartbeat", {HEARTBEAT_QUERY: "UPDATE ops.heartbeat SET at = now()"}, False),
        ("public.pulse", {HEARTBEAT_QUERY: "INSERT INTO public.pulse VALUES (1)"}, True),
        ("public.debezium_heartbeat", {}, True),
        ("public.debezium_heartbeat_shop", {"slot.name": "shop"}, True),
        ("public.debezium_heartbeat_shop", {"slot.name": "other"}, False),
        ("public.orders_heartbeat", {}, False),
        ("public.orders_heartbeat", ROUTED, True),
        ("public.device_heartbeat", ROUTED, False),
    ],
)
def test_a_published_but_uncaptured_table_is_reported_unless_it_holds_heartbeats(
    name: str, properties: dict[str, str], expected: bool
) -> None:
    live = database(ORDERS, table(name), properties=properties).tables
    assert View(live.config).is_heartbeat_table(name) is expected
    assert ("not_included" not in {finding.code for finding in captured_table.findings(live)}) is expected


@pytest.mark.parametrize(
    ("name", "has_heartbeat"),
    [("public.debezium_heartbeat", True), ("public.device_heartbeats", False), ("public.pulse", False)],
)
def test_a_table_written_by_the_heartbeat_query_does_not_count_as_heartbeat_on_a_standby(
    name: str, has_heartbeat: bool
) -> None:
    properties = {"table.include.list": name, HEARTBEAT_QUERY: "UPDATE pulse SET at = now()"}
    live = replace(database(table(name), properties=properties).tables, on_standby=True)
    assert (missing_heartbeat.check(live) is None) is has_heartbeat


@pytest.mark.parametrize(
    ("name", "has_heartbeat"),
    [("outbox_heartbeat", True), ("device_heartbeat", False), ("outbox_heartbeats", False)],
)
def test_a_table_with_heartbeat_in_its_name_is_not_mistaken_for_the_heartbeat_table(
    name: str, has_heartbeat: bool
) -> None:
    config = CONFIG | ROUTED | {"table.include.list": rf"public\.outbox,public\.{name}"}
    codes = {finding.code for finding in checks.check(config, own_format=True)}
    assert ("no_heartbeat" not in codes) is has_heartbeat


def test_an_outbox_written_by_the_heartbeat_query_is_still_recognized_as_the_outbox() -> None:
    config = ROUTED | {
        "table.include.list": "public.outbox",
        HEARTBEAT_QUERY: "INSERT INTO outbox VALUES (1)",
    }
    assert View(config).tables == ("public.outbox",)


def test_fix_for_a_missing_publication_covers_the_heartbeat_table() -> None:
    def step(query: str) -> NextStep:
        properties = {MODE: "disabled", HEARTBEAT_QUERY: query}
        source = database(ORDERS, table("public.pulse"), properties=properties, publication_exists=False)
        return next(
            one for one in check(source, NEW).of_database if one.code == "publication_missing"
        ).next_step

    known, hidden = step("UPDATE pulse SET at = now()"), step("SELECT beat()")
    assert ("public.pulse" in known.command_line, HEARTBEAT_QUERY in str(known.advice)) == (True, False)
    assert ("public.pulse" in hidden.command_line, HEARTBEAT_QUERY in str(hidden.advice)) == (False, True)
