"""`outboxctl init`: the file it writes is one that `plan` understands."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from outbox_connectors.definition_file import loading
from outbox_connectors.shared.service.signals import Interruption
from outbox_pipeline.cli import run
from support.harness import Pipeline

NEW = "new.yaml"


def outboxctl(folder: Path, *arguments: str) -> int:
    return run(["-f", str(folder / NEW), *arguments], Interruption())


def test_init_writes_a_definition_file_and_does_not_overwrite_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert outboxctl(tmp_path, "init", "shop", "--dry-run") == 0
    assert not (tmp_path / NEW).exists()
    shown = capsys.readouterr().out
    assert outboxctl(tmp_path, "--json", "init", "shop") == 0
    assert json.loads(capsys.readouterr().out)["content"] == shown
    assert (tmp_path / NEW).read_text("utf-8") == shown
    definition = loading.load(tmp_path / NEW, {})
    assert (definition.pipeline, definition.postgres.slot) == ("shop", "shop_outbox")
    assert definition.postgres.connector.database == "shop"

    assert outboxctl(tmp_path, "init", "other") == 2
    assert capsys.readouterr().err.count("\n") == 1
    assert (tmp_path / NEW).read_text("utf-8") == shown


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        (["Bad-Name"], "'Bad-Name'"),
        (["a\nb"], "pipeline is not usable"),
        (["shop", "--database", "x" * 64], "postgres.connector.database"),
    ],
)
def test_init_rejects_an_invalid_name_with_a_one_line_error(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], arguments: list[str], complaint: str
) -> None:
    assert outboxctl(tmp_path, "init", *arguments) == 2
    said = capsys.readouterr().err
    assert complaint in said
    assert said.count("\n") == 1
    assert not (tmp_path / NEW).exists()


@pytest.mark.parametrize("database", ["on", "my shop: #1", '"quoted"'])
def test_init_preserves_database_names_that_need_yaml_quoting(tmp_path: Path, database: str) -> None:
    assert outboxctl(tmp_path, "init", "shop", "--database", database) == 0
    assert loading.load(tmp_path / NEW, {}).postgres.connector.database == database


@pytest.mark.parametrize("name", ["on", "1", "1_0", "null"])
def test_init_preserves_pipeline_names_that_need_yaml_quoting(tmp_path: Path, name: str) -> None:
    assert outboxctl(tmp_path, "init", name, "--database", "shop") == 0
    definition = loading.load(tmp_path / NEW, {})
    assert (definition.pipeline, definition.postgres.connector.user) == (name, f"{name}_cdc")


@pytest.mark.slow
def test_plan_accepts_the_definition_file_written_by_init(
    untouched: Pipeline,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    site = untouched.site
    for name, value in site.database.server.environ.items():
        monkeypatch.setenv(name, value)
    name, database = site.definition.pipeline, site.database.name
    assert outboxctl(tmp_path, "init", name, "--database", database) == 0
    capsys.readouterr()
    assert outboxctl(tmp_path, "--json", "plan") == 3
    document = json.loads(capsys.readouterr().out)
    states = {one["kind"]: one["state"] for one in document["objects"]}
    assert set(states.values()) == {"present", "missing"}
    assert states["slot"] == states["connector"] == "missing"


@pytest.mark.parametrize("name", ["shop", "a" * 56])
def test_init_prefixes_topic_names_with_the_pipeline_name(tmp_path: Path, name: str) -> None:
    """Two pipelines on one cluster would read each other's topics if both began them with outbox.event."""
    assert outboxctl(tmp_path, "init", name, "--database", "shop") == 0
    kafka = loading.load(tmp_path / NEW, {}).kafka
    assert kafka.topic_of("order") == f"{name[:42]}.event.order"
