"""What `doctor` knows to skip rows, `status` knows too."""

from __future__ import annotations

import shlex
from dataclasses import replace
from typing import Any, NoReturn

import pytest

from outbox_connectors.connector.record_format import ROUTER
from outbox_connectors.findings import Severity
from outbox_pipeline.database_checks import captured_table
from outbox_pipeline.servers.postgres.captured_tables import CapturedTables, SourceTable
from outbox_pipeline.watch.sources.postgres import TablesSource
from outbox_pipeline.watch.verdict import UnreachableSource
from support.watch_samples import (
    CONNECT,
    HEALTHY,
    POSTGRES,
    PUBLICATION,
    verdict,
    with_connect,
    with_outbox,
    with_postgres,
    with_reconciliation,
)


def table(name: str, *, published: bool = True, root: str = "", holds_rows: bool = True) -> SourceTable:
    return SourceTable(
        oid=0,
        name=name,
        quoted=name,
        root=root or name,
        holds_rows=holds_rows,
        full_identity=False,
        has_identity=True,
        has_toasted_values=False,
        may_have_rows=holds_rows,
        published=published,
    )


def captured(config: dict[str, str], *tables: SourceTable, **publication: Any) -> CapturedTables:
    return CapturedTables(config, tables, "dbz_publication", publication_exists=True, **publication)


ORDERS, UNPUBLISHED = table("shop.orders"), table("shop.items", published=False)
PARTITIONED = (table("shop.log", holds_rows=False), table("shop.log_1", root="shop.log"))
ONE_SCHEMA = {"schema.include.list": "shop"}
CHANGED = replace(UNPUBLISHED, was_inserted_into=True)
OF_TENANT = replace(CHANGED, name="shop2.orders", root="shop2.orders")
PATTERN = {"table.include.list": "shop.*"}


@pytest.mark.parametrize(
    ("live", "expected"),
    [
        (captured(ONE_SCHEMA, ORDERS, UNPUBLISHED), {}),
        (captured(PATTERN, ORDERS, UNPUBLISHED), {}),
        (captured(PATTERN, ORDERS, CHANGED), {"not_published": ()}),
        (captured(PATTERN, ORDERS, replace(UNPUBLISHED, was_updated=True)), {"not_published": ()}),
        (captured(PATTERN, ORDERS, replace(UNPUBLISHED, was_deleted_from=True)), {"not_published": ()}),
        (captured(PATTERN, ORDERS, UNPUBLISHED, on_standby=True), {"not_published": ()}),
        (captured(PATTERN, ORDERS, unlogged=(replace(CHANGED, logged=False),)), {"unlogged_table": ()}),
        (captured(PATTERN, ORDERS, replace(CHANGED, name="shop.spatial_ref_sys")), {}),
        (captured({"table.include.list": "shop.o.*"}, ORDERS, CHANGED), {}),
        (captured({"table.include.list": ".*"}, ORDERS, CHANGED), {}),
        (captured({}, ORDERS, CHANGED, OF_TENANT), {}),
        (captured(ONE_SCHEMA, ORDERS, CHANGED), {}),
        (captured({"schema.include.list": "shop.*"}, ORDERS, OF_TENANT), {"not_published": ()}),
        (
            captured({"table.include.list": "shop.(orders|items)"}, ORDERS, UNPUBLISHED),
            {"not_published": ("shop.items",)},
        ),
        (
            captured({"publication.autocreate.mode": "filtered"}, UNPUBLISHED),
            {"not_published": ("shop.items",)},
        ),
        (captured({}, ORDERS, sends_inserts=False), {"not_published": ("shop.orders",)}),
        (captured({"table.include.list": "orders"}, ORDERS), {"no_such_table": ("shop.orders",)}),
        (captured({"table.include.list": "shop.log"}, *PARTITIONED), {"partition_root": ("shop.log_1",)}),
        (
            captured({"table.include.list": "shop.items"}, unlogged=(UNPUBLISHED,)),
            {"unlogged_table": ("shop.items",)},
        ),
        (captured(ONE_SCHEMA, ORDERS, unlogged=(UNPUBLISHED,)), {}),
        (
            captured(ONE_SCHEMA, ORDERS, unlogged=(replace(UNPUBLISHED, published=True),)),
            {"unlogged_table": ()},
        ),
        (captured({}, ORDERS, unlogged=(UNPUBLISHED,)), {}),
        (captured({}, UNPUBLISHED), {"nothing_captured": ()}),
        (captured({}, ORDERS, UNPUBLISHED), {}),  # the publication is the filter
        (captured({"skipped.operations": "c"}, ORDERS, sends_inserts=False), {}),
        (captured({"table.include.list": "shop.log"}, *PARTITIONED, via_root=True), {}),
        (captured({"table.include.list": "shop.orders,shop.dropped"}, ORDERS), {"no_such_table": ()}),
        (captured({"table.include.list": "shop.orders,shop.future_.*"}, ORDERS), {}),
        (
            captured({"table.include.list": r"\Qshop.items\E"}, UNPUBLISHED),
            {"not_published": ("shop.items",)},
        ),
        (captured({"table.include.list": r"shop\.\p{Lower}+"}, ORDERS), {}),
        (captured({"table.include.list": r"shop\.[a-z]{1,9}"}, ORDERS), {}),
        (captured({**ONE_SCHEMA, "table.exclude.list": r"shop\.i\p{Lower}+"}, ORDERS, UNPUBLISHED), {}),
        (captured({"table.include.list": "${env:TABLES}"}, UNPUBLISHED), {}),
        (captured(ONE_SCHEMA, ORDERS, table("shop.spatial_ref_sys", published=False)), {}),
    ],
)
def test_tables_that_the_connector_would_skip_are_detected(
    live: CapturedTables, expected: dict[str, tuple[str, ...]]
) -> None:
    skipped = captured_table.skipped(live)
    assert {one.finding.code: one.written for one in skipped} == expected
    assert {one.finding for one in skipped} <= set(captured_table.findings(live))


@pytest.mark.parametrize(
    ("properties", "meant"),
    [
        ({"table.include.list": "shop.order"}, "shop.orders"),
        ({"table.include.list": r"public\.Orders"}, "shop.orders"),
        ({"table.include.list": "shop.invoices"}, None),
        ({"schema.include.list": "shops"}, "shop"),
    ],
)
def test_a_misspelt_name_in_the_connector_include_list_gets_a_did_you_mean_suggestion(
    properties: dict[str, str], meant: str | None
) -> None:
    (skipped,) = captured_table.skipped(captured(properties, ORDERS, table("shop.items")))
    advice = str(skipped.finding.next_step.advice)
    assert f"did you mean {meant}?" in advice if meant else "did you mean" not in advice


def test_fix_for_unpublished_inserts_keeps_the_other_publication_operations() -> None:
    shared = with_postgres(HEALTHY, publication=replace(PUBLICATION, operations=["update"]))
    repair = shlex.split(verdict(shared).next_step.command_lines[0])[-1]
    assert "SET (publish = 'insert, update'); " in repair
    assert "ARRAY['public.outbox']::regclass[]" in repair


def test_outbox_partitions_that_the_connector_does_not_capture_are_critical() -> None:
    config = {**(CONNECT.config or {}), "table.include.list": r"public\.outbox"}
    sample = with_connect(with_outbox(HEALTHY, partitions=["public.outbox_1"]), config=config)
    assert (verdict(sample).key, verdict(sample).severity) == ("table_not_published", Severity.CRITICAL)
    assert verdict(with_postgres(sample, publication=replace(PUBLICATION, via_root=True))).key == "healthy"
    assert (
        verdict(with_connect(sample, config={**config, "table.include.list": r"public\.outbox.*"})).key
        == "healthy"
    )


def test_a_predicate_that_makes_outbox_rows_bypass_the_router_is_critical() -> None:
    config = {
        **(CONNECT.config or {}),
        "topic.prefix": "shop",
        "table.include.list": r"public\.outbox",
        "transforms": "outbox",
        "transforms.outbox.type": ROUTER,
        "transforms.outbox.predicate": "isOutbox",
        "predicates": "isOutbox",
        "predicates.isOutbox.type": "org.apache.kafka.connect.transforms.predicates.TopicNameMatches",
        "predicates.isOutbox.pattern": r"store\.public\.outbox",
    }
    sample = with_reconciliation(with_connect(HEALTHY, config=config), unavailable="rows are deleted at once")
    assert (verdict(sample).key, verdict(sample).severity) == ("configuration_drift", Severity.CRITICAL)
    assert verdict(with_connect(sample, config={**config, "topic.prefix": "store"})).severity is Severity.OK

    routed, bypassed = "outbox.event.order", "shop.public.outbox"
    assert verdict(with_connect(sample, used_topics=(routed,))).severity is Severity.OK
    assert verdict(with_connect(sample, used_topics=(routed, bypassed))).severity is Severity.CRITICAL


def test_status_reports_an_active_slot_without_a_connector_as_used_by_another_process() -> None:
    assert (
        verdict(with_connect(HEALTHY, state=None, tasks=(), config=None, offset_lsn=None)).key == "slot_taken"
    )


def test_watch_discards_its_skipped_table_warnings_when_the_connector_config_changes() -> None:
    def connect() -> NoReturn:
        raise AssertionError

    config = {**ONE_SCHEMA, "slot.name": "old"}
    sample = replace(POSTGRES, skipped=captured_table.skipped(captured(config, UNPUBLISHED)))
    source = TablesSource(connect, config)
    assert source.follow(sample, config) == source.follow(sample, None) == sample
    assert source.follow(sample, {**config, "schema.include.list": "other"}) == POSTGRES
    assert isinstance(source.follow(sample, {**config, "slot.name": "new"}), UnreachableSource)
