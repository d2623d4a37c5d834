"""Shards of the capture: their definitions, the live layout, and the one verdict for all."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import yaml

from outbox_connectors.connector.profile import render_for_oldest
from outbox_connectors.definition import CaptureShard, Definition
from outbox_connectors.definition_file.loading import loads
from outbox_connectors.errors import DefinitionError, ExitCode, Unreachable
from outbox_connectors.shared.service.signals import Interruption
from outbox_pipeline import cli
from outbox_pipeline.cli.connect_target import ConnectTarget, each_shard
from outbox_pipeline.cli.output import CommandResult
from outbox_pipeline.servers.postgres import shard_layout
from outbox_pipeline.servers.postgres.shard_layout import ShardPhase
from outbox_pipeline.watch.assessment import Assessment, WatchCounts, combine
from outbox_pipeline.watch.output import alerting, metrics
from outbox_pipeline.watch.run.gap_memory import present_gaps
from outbox_pipeline.watch.sources.sample import Sample
from support.watch_samples import (
    HEALTHY,
    NAMES,
    NOW,
    RECONCILED,
    SLOT,
    down,
    growing,
    verdict,
    with_connect,
    with_postgres,
    with_reconciliation,
)
from support.watched_states import watching


def text(postgres: dict[str, Any], **sections: Any) -> str:
    login = {"host": "db", "database": "shop", "user": "cdc", "password": "${env:PASSWORD}"}
    kafka = {"client": {"bootstrap.servers": "kafka:9092"}}
    return json.dumps(
        {"pipeline": "shop", "postgres": {"connector": login, **postgres}, "kafka": kafka, **sections}
    )


def sharded(shards: int, **sections: Any) -> Definition:
    return loads(text({"shards": shards}, **sections), source="outbox.yaml", environ={})


def assessed(*shards: Sample) -> Assessment:
    return combine([watching(iter([sample]).__next__).step() for sample in shards])


def test_a_one_shard_definition_equals_an_unsharded_one() -> None:
    plain = loads(text({}), source="outbox.yaml", environ={})
    assert sharded(1).shards == sharded(4).shards[2].with_shards(1).shards == (plain,)


def test_connector_configs_of_a_sharded_pipeline_differ_only_in_their_name_suffixes(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "outbox.yaml"
    file.write_text(text({"shards": 2}))
    assert cli.run(["-f", str(file), "render", "--debezium", "3.6", "--postgres", "15"], Interruption()) == 0
    first, second = json.loads(capsys.readouterr().out)
    assert (first["name"], second["config"]["slot.name"]) == ("shop-outbox-1of2", "shop_outbox_2of2")
    unnamed = json.dumps(second["config"]).replace("-2of2", "").replace("_2of2", "")
    assert json.loads(unnamed) == render_for_oldest(sharded(1))


@pytest.mark.parametrize(
    ("shards", "sections", "problem"),
    [
        (0, {}, "64"),
        (2000, {}, "64"),
        (2, {"pipeline": "p" * 56}, "longer than 63 bytes"),
        (2, {"connect": {"adopted": True}}, "adopted"),
        (2, {"connect": {"managed_by": "external"}}, "external connector"),
        (2, {"connect": {"config": {"slot.name": "mine"}}}, "its own slot.name"),
        (2, {"connect": {"config": {"snapshot.mode": "initial"}}}, "snapshot of all rows"),
        (2, {"record": {"context_headers": True}}, "would differ"),
    ],
)
def test_invalid_or_incompatible_shard_settings_are_rejected(
    shards: int, sections: dict[str, Any], problem: str
) -> None:
    with pytest.raises(DefinitionError, match=f"postgres.shards .*{problem}"):
        sharded(shards, **sections)


@pytest.mark.parametrize("name", ["a_b", "a_1of1", "a_0of2", "a_3of2", "a_1of99", "a_b_1of2"])
def test_unrelated_slot_names_are_not_parsed_as_shards(name: str) -> None:
    assert CaptureShard.named(name, "a") is None


def test_status_of_a_sharded_pipeline_identifies_the_worst_shard() -> None:
    paused, failed = with_connect(HEALTHY, state="PAUSED"), with_connect(HEALTHY, state="FAILED")
    found = assessed(paused, HEALTHY, failed, paused).verdict
    assert (found.key, found.cause.partition(":")[0]) == ("task_failed", "shard 3 of 4")
    assert [one.cause.partition(":")[0] for one in found.findings] == ["shards 1, 4 of 4"]


def test_pipeline_is_healthy_only_if_delivery_is_verified_on_every_shard() -> None:
    assert assessed(HEALTHY, HEALTHY).verdict.key == "healthy"
    assert assessed(HEALTHY, with_reconciliation(HEALTHY, compared_until=None)).verdict.key == "verifying"


@pytest.mark.parametrize("pending", [0, 3])
def test_a_shard_is_reported_stuck_only_if_it_has_pending_rows(pending: int) -> None:
    status = replace(RECONCILED, in_flight=pending, compared_until=NOW if pending else NOW + 300)
    samples = [
        replace(one, names=replace(NAMES, shard=CaptureShard(1, 2)), reconciliation=status)
        for one in growing(300)
    ]
    assert (verdict(*samples).key == "kafka_not_acking") is bool(pending)


def two_new_slots(comments: dict[str, str]) -> shard_layout.ShardLayout:
    slots = [replace(SLOT, name=name) for name in ("a_1of2", "a_2of2")]
    slots.append(replace(SLOT, name="a_1of3", database="other"))
    return shard_layout.parse({"database": SLOT.database, "comments": comments}, slots, "a", "a")


@pytest.mark.parametrize("old", [{}, {"a": ShardPhase.DRAINING.comment}])
def test_a_slot_that_a_reshard_replaces_is_not_reported_missing(old: dict[str, str]) -> None:
    layout = two_new_slots(old)
    answer = assessed(with_postgres(HEALTHY, slots=(), publication=None, layout=layout))
    assert (answer.verdict.key, answer.verdict.findings) == ("shards_differ", ())
    assert not present_gaps(answer.facts, compared=False)


def test_an_unfinished_reshard_shows_the_time_left() -> None:
    layout = two_new_slots({"a": ShardPhase.DRAINING.comment})
    found = verdict(*(with_postgres(down(one), layout=layout) for one in growing(300)))
    assert found.key == "shards_differ"
    assert "until the slot is invalidated" in dict(found.details)["time left"]


def test_slot_metrics_have_a_shard_label_and_shared_metrics_appear_once() -> None:
    lines = metrics.exposition(assessed(HEALTHY, down()), WatchCounts()).decode().splitlines()
    assert 'outbox_slot_active{pipeline="shop",shard="2"} 0.0' in lines
    assert 'outbox_rows_inserted_total{pipeline="shop"} 5000.0' in lines
    assert len(set(lines)) == len(lines)


def test_rules_for_postgres_exporter_cover_every_slot() -> None:
    groups = yaml.safe_load(alerting.rules(sharded(2), alerting.POSTGRES_EXPORTER))["groups"]
    assert [group["name"] for group in groups] == [f"outbox-slot-shop_outbox_{n}of2" for n in (1, 2)]


def test_a_critical_shard_outranks_an_unreachable_one(tmp_path: Path) -> None:
    @each_shard
    def command(connect: ConnectTarget, name: str) -> CommandResult:
        if name.endswith("1of2"):
            raise Unreachable("does not answer")
        return CommandResult({}, (), ExitCode.CRITICAL)

    file = tmp_path / "outbox.yaml"
    file.write_text(text({"shards": 2}))
    invocation = cli.Invocation((file,), json=False, debug=False)
    assert command(ConnectTarget(invocation, None), None).exit_code == ExitCode.CRITICAL
