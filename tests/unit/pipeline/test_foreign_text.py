"""Text that others have written controls no terminal, forges no line, and runs in no shell."""

from __future__ import annotations

import io
import json
import logging
import shlex
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st
from rich.console import Console

from outbox_connectors.definition_file.loading import interpolate
from outbox_connectors.errors import Failed
from outbox_connectors.findings import NextStep
from outbox_connectors.shared.text import shell
from outbox_connectors.shared.text.escaping import json_text
from outbox_consumers import Event
from outbox_consumers.event import log_fields
from outbox_pipeline.adopt import description
from outbox_pipeline.cli import output, status, tailed_records
from outbox_pipeline.cli.json_log import JsonLines
from outbox_pipeline.connect import restart_guard
from outbox_pipeline.connect.answers import SourceOffset
from outbox_pipeline.servers.kafka import topic_reader
from outbox_pipeline.servers.postgres.shell_commands import CommandTarget, psql
from outbox_pipeline.watch.assessment import Assessment, verdict_of
from outbox_pipeline.watch.estimates.facts import facts_of
from outbox_pipeline.watch.output import notify, view
from outbox_pipeline.watch.thresholds import Thresholds
from support.status_page import fragment_of
from support.watch_samples import HEALTHY, history_of

HOSTILE = "Zoë\x1b]0;owned\x07\x9b2J\u202e\x7f\r\nforged"
FACTS = facts_of(history_of([HEALTHY]), HEALTHY, Thresholds())
ANSWER = Assessment(
    FACTS,
    replace(
        verdict_of(FACTS),
        summary=HOSTILE,
        next_step=NextStep(HOSTILE, (shell.Command((HOSTILE,)),)),
        notes=(HOSTILE,),
    ),
)


def assert_harmless(text: str) -> None:
    assert "owned" in text
    assert text.replace("\n", "").isprintable()
    assert "\nforged" not in text


def test_cli_output_escapes_control_characters_and_truncates_long_messages(
    capsys: pytest.CaptureFixture[str],
) -> None:
    output.show(output.CommandResult(None, status._lines(ANSWER, evidence=True)), as_json=False)
    output.show(status._nagios(ANSWER), as_json=False)
    output.show(output.CommandResult(None, output.table([[HOSTILE]], ["NAME"])), as_json=False)
    for line in (output.hint, output.warning_line, output.error_line):
        output.show(output.CommandResult(None, notes=[line(f"{HOSTILE}; the remedy")]), as_json=True)
    output.show(output.failure(Failed(HOSTILE + "é" * 100_000, remedy="the remedy")), as_json=False)
    out, err = capsys.readouterr()
    assert_harmless(out + err)
    assert all(len(line.encode()) < 8100 and line.endswith("; the remedy") for line in err.splitlines())


def test_watch_user_interfaces_and_notifications_escape_control_characters() -> None:
    screen = io.StringIO()
    Console(file=screen, width=200, color_system=None).print(view.screen(ANSWER, (), 200))
    assert_harmless(screen.getvalue())
    assert_harmless(fragment_of(ANSWER))
    assert_harmless(notify.text(notify.Notice(ANSWER.verdict, None, False), "shop"))


@pytest.mark.parametrize("text", [HOSTILE, "owned\ud800", "owned\U000e0001"], ids=ascii)
def test_json_output_escapes_control_characters_without_changing_the_value(
    text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    output.show(output.CommandResult({"payload": text}), as_json=True)
    tailed = topic_reader.Arrival("orders", 0, 0, None, None, json.dumps(text).encode(), ())
    for printed in (capsys.readouterr().out, json_text(tailed_records.document(tailed))):
        assert_harmless(printed)
        assert json.loads(printed)["payload"] == text


@pytest.mark.parametrize("formatter", [logging.Formatter(), JsonLines()], ids=["text", "json"])
def test_consumer_logs_escape_control_characters_and_truncate_long_values(
    formatter: logging.Formatter, caplog: pytest.LogCaptureFixture
) -> None:
    huge = HOSTILE + "x" * 10_000_000
    event, error = Event(huge, key=huge), ValueError(huge)
    logging.getLogger("outbox_consumers").error(
        "%r: %s", event, error, exc_info=error, extra=log_fields(event)
    )
    text = formatter.format(caplog.records[0])
    assert len(text) < 4 * 8500  # message, traceback, type and key
    assert_harmless(text)


@pytest.mark.parametrize(
    "name", ["a b", "x;touch y", "$(touch y)", "it's `touch y`", "\\'\n'\"'\"'", HOSTILE]
)
def test_printed_psql_commands_are_safe_from_shell_injection(name: str, tmp_path: Path) -> None:
    command = CommandTarget(conninfo=name).address(NextStep(commands=(psql(name),))).command_line
    assert command.isprintable()
    script = f"psql() {{ printf '%s\\0' \"$@\"; }}; {command}"
    done = subprocess.run(["bash", "-c", script], cwd=tmp_path, capture_output=True, check=True)
    assert done.stdout.decode().split("\0") == [
        "-d",
        name,
        "-c",
        "SET search_path = pg_catalog",
        "-c",
        name,
        "",
    ]
    assert list(tmp_path.iterdir()) == []


def test_connector_name_is_shell_quoted_in_a_suggested_command() -> None:
    offset = SourceOffset("shop", 0x108, 0x108, 0x100, "BEGIN", False, {})
    step = restart_guard.remedy("a; touch y", offset, stopped=True)
    assert shlex.split(step, comments=True).count("a; touch y") == 2


def test_cli_commands_print_only_through_the_escaping_output_module() -> None:
    modules = Path(output.__file__).parent.glob("*.py")
    assert [path.name for path in modules if "echo(" in path.read_text("utf-8")] == ["output.py"]


@given(
    st.lists(st.sampled_from(["$", "${", "}", ":", ":-", "env:", "SECRET", "${SECRET}", "a"])).map("".join)
)
def test_an_adopted_connector_property_cannot_expand_environment_variables(value: str) -> None:
    written = yaml.safe_load(description.write({"key": value}))["key"]
    assert "leaked" not in interpolate(written, {"SECRET": "leaked"})
