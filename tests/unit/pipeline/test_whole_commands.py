"""Every kind of output shows a command whole, or no part of it."""

from __future__ import annotations

import html
import io
import json
import logging
import subprocess
from collections.abc import Callable
from dataclasses import replace
from typing import Any
from unittest import mock

import pytest
from psycopg import sql
from rich.console import Console

from outbox_connectors.errors import Refused
from outbox_connectors.findings import NextStep, Severity
from outbox_connectors.shared.text import escaping, shell
from outbox_pipeline.cli import connectors_register, output, watch
from outbox_pipeline.cli.findings import finding_lines
from outbox_pipeline.servers.plan import on_one_line
from outbox_pipeline.servers.postgres.shell_commands import psql
from outbox_pipeline.watch.assessment import Assessment, VerdictChange, verdict_of
from outbox_pipeline.watch.estimates.facts import facts_of
from outbox_pipeline.watch.output import layout, notify, view
from outbox_pipeline.watch.thresholds import Thresholds
from support.status_page import fragment_of
from support.watch_samples import HEALTHY, history_of

FACTS = facts_of(history_of([HEALTHY]), HEALTHY, Thresholds())


def answer(command: shell.Command, cause: str = "it has failed") -> Assessment:
    step = NextStep("repair it", (command,))
    return Assessment(
        FACTS, replace(verdict_of(FACTS), summary=cause, next_step=step, severity=Severity.WARNING)
    )


def show(lines: output.Lines) -> None:
    output.show(output.CommandResult(None, lines), as_json=False)


def in_watch_log(command: shell.Command, cause: str = "it has failed") -> None:
    assessment = answer(command, cause)
    running: Any = mock.Mock()
    running.state.changes = [mock.Mock(VerdictChange, at=0, verdict=assessment.verdict)]
    invocation: Any = mock.Mock(show=lambda result: output.show(result, as_json=False))
    watch._Lines(running, invocation, "shop: ").show(assessment)


def in_traceback(command: shell.Command) -> None:
    record = logging.makeLogRecord(
        {"msg": "failed", "exc_info": (Refused, Refused("no", remedy=str(command)), None)}
    )
    escaping.escape_log_record(record)
    print(record.exc_text)


def in_consumer_log(command: shell.Command) -> None:
    record = logging.makeLogRecord({"msg": "run %s", "args": (command,)})
    escaping.escape_log_record(record)
    print(record.getMessage())


def on_screen(command: shell.Command) -> None:
    screen = io.StringIO()
    Console(file=screen, width=120, color_system=None).print(view.screen(answer(command), (), 120))
    print(screen.getvalue())


OUTPUTS: dict[str, Callable[[shell.Command], None]] = {
    "validate": lambda command: show(connectors_register._finding_lines(answer(command).verdict)),
    "status": lambda command: show(finding_lines(answer(command).verdict)),
    "error": lambda command: show(output.failure(Refused("x" * 20_000, remedy=f"run {command}")).notes),
    "choice": lambda command: show(output.failure(Refused("no", choices=[f"run `{command}`"])).notes),
    "warning": lambda command: output.print_warning(f"it has failed; {NextStep('repair it', (command,))}"),
    "note": lambda command: show(
        layout.labelled_lines([("note", shell.sentence("to repair it, run {}", command))], 80)
    ),
    "page": lambda command: print(html.unescape(fragment_of(answer(command)))),
    "watch": in_watch_log,
    "consumer": in_consumer_log,
    "traceback": in_traceback,
}
SMALL_OUTPUTS: dict[str, Callable[[shell.Command], None]] = {
    "screen": on_screen,
    "chat": lambda command: print(notify.text(notify.Notice(answer(command).verdict, None, False), "shop")),
}


@pytest.mark.parametrize("size", [1, 9000, 127_000, 150_000])
@pytest.mark.parametrize("name", [*OUTPUTS, *SMALL_OUTPUTS])
def test_a_suggested_command_is_shown_in_full_or_omitted_but_never_truncated(
    name: str, size: int, capsys: pytest.CaptureFixture[str]
) -> None:
    command = psql(f"""CREATE PUBLICATION "FIRST  {"a" * size}'; LAST\"""")
    (OUTPUTS | SMALL_OUTPUTS)[name](command)

    printed = "".join(capsys.readouterr())
    if size <= (127_000 if name in OUTPUTS else 1):
        assert str(command) in printed
    else:
        assert "FIRST" not in printed
        assert "LAST" not in printed
        assert any(note in " ".join(printed.split()) for note in ("omitted", "too long", "cannot be shown"))


def test_watch_json_log_includes_a_very_long_command_in_full(capsys: pytest.CaptureFixture[str]) -> None:
    command = psql("a" * 100_000)
    with mock.patch.object(output._stream, "json_log", True):
        in_watch_log(command, "it has failed" + "; because of this" * 10)
    assert json.loads(capsys.readouterr().err)["message"].endswith(f"run: {command}")


def test_a_suggested_command_of_the_maximum_length_still_runs_in_bash() -> None:
    longest = "env true " + "a" * (shell.MAX_COMMAND_BYTES - 9)
    subprocess.run(
        ["bash", "-c", NextStep("", (shell.Command((longest,)),)).command_line or "false"], check=True
    )
    assert not NextStep("", (shell.Command((longest + "a",)),)).command_lines


def test_status_does_not_wrap_a_suggested_command_inside_a_sentence() -> None:
    command = shell.outboxctl("connectors offsets reset {} --accept-loss --dry-run", "my orders")
    advice = shell.sentence("to see what would happen, run {} and read it", command)
    for width in range(20, 100):
        lines = layout.labelled_lines([("do", advice)], width)
        assert any(str(command) in line for line in lines)


def test_collapsing_sql_to_one_line_preserves_quoted_identifiers() -> None:
    statement = sql.SQL("-- it's a comment\nGRANT a\n  TO {}  -- another\n").format(sql.Identifier("b  -- c"))
    assert on_one_line([statement, statement]) == 'GRANT a TO "b  -- c"; GRANT a TO "b  -- c"'


def test_a_log_record_shortens_a_long_value_but_not_the_command_beside_it() -> None:
    command = psql("a" * 20_000)
    record = logging.makeLogRecord({"msg": "%s failed %d times; run %s", "args": ("x" * 50_000, 3, command)})
    for _ in range(2):  # as the filter of the logger, and of the handler
        escaping.escape_log_record(record)

    value, rest = record.getMessage().split(" failed ")
    assert (len(value) <= escaping.MAX_LOGGED_BYTES, rest) == (True, f"3 times; run {command}")
