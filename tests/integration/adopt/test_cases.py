"""Connector files and tables as people have them: the definition of each renders it again."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from fixtures.existing_outbox import ExistingOutbox
from outbox_connectors.connector.record_format import pattern
from outbox_connectors.definition_file import loading
from outbox_connectors.errors import ExitCode
from outbox_connectors.shared.text.masking import holds_reference, without_secret
from outbox_pipeline.connect import connector_files

CASES = Path(__file__).parent / "cases"
CORRECTED = {"event.converting.failure.handling.mode", "message.prefix.exclude.list"}


@pytest.mark.parametrize(
    ("case", "topic", "type_and_time", "limit"),
    [
        ("ef_core", "{aggregate_type}.changes", ("Type", "Timestamp"), "key.converter is not set"),
        ("django", "{aggregate_type}", ("event_type", "timestamp"), "ByteBufferConverter"),
        ("quarkus", "{aggregate_type}.outbox.events", ("type", "timestamp"), "outbox.add_position"),
        ("apicurio", "{aggregate_type}-events", ("event_type", "created_at"), "AvroConverter"),
        ("serial_ids", "serial.{aggregate_type}", ("event_type", "timestamp"), ""),
    ],
)
def test_adopt_preserves_a_connector_config_except_for_settings_that_lose_events(
    existing: ExistingOutbox, case: str, topic: str, type_and_time: tuple[str, str], limit: str
) -> None:
    existing.sql((CASES / f"{case}.sql").read_text("utf-8"))
    _, config = connector_files.read_file(CASES / f"{case}.json", None)
    config = {key: value.replace("@DB@", "serial") for key, value in config.items()}
    here = existing.config({"table.include.list": "public.outboxevent"})
    config |= {
        key: value
        for key, value in here.items()
        if key.startswith("database.") and not holds_reference(config[key])
    }
    Path("connector.json").write_text(json.dumps(config), "utf-8")
    options = ["--file", "connector.json"]
    if case == "quarkus":  # its names are references: follow the step that says so
        refused = existing.run("adopt", "--connector", existing.name, *options, exits=ExitCode.USAGE)
        options += [
            f"--resolve={key}={value}" for key, value in here.items() if f" {key}=VALUE" in refused.err
        ]

    report = existing.adopt(*options, exits=ExitCode.CRITICAL if case == "django" else ExitCode.OK)

    definition = loading.load(Path("outbox.yaml"), os.environ)
    assert definition.kafka.topic == topic
    assert (definition.outbox.column("event_type"), definition.outbox.column("occurred_at")) == type_and_time
    *limits, opt_in = report["limits"]
    assert limit in limits[0] if limit else limits == []
    assert "outbox.rows: kept" in opt_in
    rendered = existing.run("render").document()["config"]
    for_heartbeats = {
        key for key, value in rendered.items() if "heartbeat" in f"{key}={value}".lower()
    } - config.keys()
    rendered["table.include.list"] = rendered["table.include.list"].removesuffix(
        "," + pattern(str(definition.heartbeat_table))
    )
    rendered["transforms"] = rendered["transforms"].removesuffix(",outboxHeartbeat")
    assert {key: rendered[key] for key in rendered.keys() - CORRECTED - for_heartbeats} == {
        key: without_secret(key, value) for key, value in config.items()
    }
    objects = existing.run("--json", "plan", exits=ExitCode.DIFFERENT).document()["objects"]
    (table,) = (one for one in objects if one["kind"] == "table")
    assert [change["field"] for change in table["changes"]] == ["trigger keep_copy_rows_apart"]
