"""Connector files as people have them, and options that are given twice."""

from __future__ import annotations

import json
from collections.abc import Iterator
from io import StringIO
from pathlib import Path

import click
import pytest

from outbox_connectors.errors import ExitCode
from outbox_connectors.shared.service.signals import Interruption
from outbox_pipeline import cli
from outbox_pipeline.connect.connector_files import ConnectorFile, read_all
from support import pages

CONFIG = {"connector.class": "c", "table.include.list": r"public\.a,public.b"}
JSON = json.dumps({"name": "shop", "config": CONFIG})
PROPERTIES = "# a comment\nname=shop\nconnector.class : c\ntable.include.list=public\\\\.a,\\\n  public.b\n"
RESOURCE = f"kind: KafkaConnector\nmetadata: {{name: shop}}\nspec: {{config: {json.dumps(CONFIG)}}}\n"


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("text", [JSON, "\ufeff" + JSON, PROPERTIES, RESOURCE])
def test_connector_file_format_is_detected_from_the_content_not_the_file_name(
    text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("shop.conf").write_text(text, "utf-8")
    monkeypatch.setattr("sys.stdin", StringIO(text))

    assert read_all([Path("shop.conf"), Path("-")], None, print) == [
        ConnectorFile("shop.conf", "shop", CONFIG),
        ConnectorFile("standard input", "shop", CONFIG),
    ]


def test_reading_a_connector_folder_reports_skipped_and_broken_files() -> None:
    files = {
        "a.yaml": JSON,
        "a.json.bak": JSON,
        "b.json": "{",
        "c.json": json.dumps(CONFIG),
        "d.properties": "x=y",
    }
    for name, text in files.items():
        Path(name).write_text(text, "utf-8")
    warnings: list[str] = []

    sound, broken, nameless = read_all([Path()], None, warnings.append)
    assert sound == ConnectorFile("a.yaml", "shop", CONFIG)
    assert "b.json:1: is not JSON" in str(broken)
    assert "the argument NAME" in str(nameless)
    assert warnings[0].endswith(": a.json.bak, d.properties")


@pytest.mark.parametrize("port", ['"${PORT}"', "${PORT}", '"${PORT:-5432}"'])
def test_error_for_unexpanded_variables_in_a_connector_file_lists_only_shell_variables(port: str) -> None:
    config = CONFIG | {"name": "${APP}", "a": "${routedByValue}", "b": "${env:SECRET}", "database.port": "?"}
    Path("c.json").write_text(json.dumps(config).replace('"?"', port), "utf-8")

    (error,) = read_all([Path("c.json")], None, print)
    assert str(error).endswith("envsubst '${APP} ${PORT}' < c.json")


def test_example_connector_files_pass_validation_without_warnings(capsys: pytest.CaptureFixture[str]) -> None:
    folder = pages.ROOT / "connectors/examples"
    assert cli.run(["--json", "connectors", "validate", "--file", str(folder)], Interruption()) == ExitCode.OK
    assert [entry["connector"] for entry in json.loads(capsys.readouterr().out)] == ["shipping", "inventory"]
    assert pages.code("how-to/existing/register-connectors", "json") == [
        (folder / "inventory.json").read_text("utf-8")
    ]


@pytest.mark.parametrize(
    "line",
    ["--slot a --slot b status", "dead-letters discard --yes --key a --key=b", "adopt --file a --file b"],
)
def test_cli_rejects_a_single_value_option_that_is_given_twice(
    line: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert cli.run(line.split(), Interruption()) == ExitCode.USAGE
    assert "takes one value here" in capsys.readouterr().err


def test_no_option_of_any_command_loses_a_repeated_value(capsys: pytest.CaptureFixture[str]) -> None:
    def lines(command: click.Command, words: list[str]) -> Iterator[list[str]]:
        for option in command.params:
            if isinstance(option, click.Option) and not (option.is_flag or option.multiple):
                yield [*words, *[option.opts[0], *["1"] * option.nargs] * 2]
        for name in command.list_commands(context) if isinstance(command, click.Group) else ():
            yield from lines(command.get_command(context, name), [*words, name])

    context = click.Context(cli.cli)
    for line in lines(cli.cli, []):
        assert cli.run(line, Interruption()) == ExitCode.USAGE
        assert "takes one value here" in capsys.readouterr().err, line


def test_keys_outside_the_configuration_are_named(tmp_path: Path) -> None:
    file, warnings = tmp_path / "c.json", []
    file.write_text(
        json.dumps({"name": "c", "config": CONFIG, "tasks": [], "snapshot.mode": "never"}), "utf-8"
    )
    read_all([file], None, warnings.append)
    assert warnings == [
        f"{file}: ignored snapshot.mode. Only the keys in config are properties of the connector"
    ]


def test_a_kafka_connector_may_have_merge_keys_and_nulls(tmp_path: Path) -> None:
    file = tmp_path / "c.yaml"
    file.write_text(
        "kind: KafkaConnector\nmetadata: {name: c}\nspec:\n  <<: {class: x, pause: true}\n"
        "  config: {<<: [{a: 1, b: 1}, {b: 2, c: 2}], a: 0, d: ~, e: 'null'}\n",
        "utf-8",
    )
    (connector,) = read_all([file], None, print)
    assert connector.config == {"connector.class": "x", "a": "0", "b": "1", "c": "2", "e": "null"}
    assert connector.state == "PAUSED"


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ('{"a.b": 1, "a.b": 2}', "two different values"),
        ('{"a.b": 1,\n}', "no comma before"),
        ('{"a.b": 1 // why\n}', "no comments"),
        ('{"name": "c", "connector.class": "x", "initial_state": "off"}', "not running, stopped or paused"),
    ],
)
def test_a_faulty_json_file_is_refused_with_its_cause(tmp_path: Path, text: str, cause: str) -> None:
    (tmp_path / "c.json").write_text(text, "utf-8")
    (error,) = read_all([tmp_path / "c.json"], None, print)
    assert cause in str(error)
