"""A value gets into a printed command only through `shell.command`, which quotes it."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from outbox_connectors.shared.text import shell
from outbox_pipeline.cli import COMMANDS

ROOT = Path(__file__).parents[2]
PACKAGES = ("connectors/outbox_connectors", "pipeline/outbox_pipeline", "consumers/outbox_consumers")
FILES = [path for package in PACKAGES for path in (ROOT / package).rglob("*.py")]
VALUE = "\0"
PROGRAM = (
    rf"(?:outboxctl (?:{'|'.join(COMMANDS)}|-[a-z-]+)|(?:psql|curl|pg_[a-z]+) -[a-zA-Z-]+"
    r"|kafka-[a-z-]+\.sh|kubectl|rabbitmqctl|patronictl|systemctl|aws [a-z]+|confluent [a-z]+)"
)
# A program, up to two words of a subcommand, any options with their arguments, and then a value.
UNQUOTED = re.compile(
    rf"\b{PROGRAM}(?: [a-z-]+){{0,2}}?(?: -[\w-]+(?: \S+)?)*[ =]?[\w./=:'\"-]*?(?<![a-z]:){VALUE}"
)
PROSE = re.compile(
    r" (?:and|or|then|to|in|on|at|for|with|if|is|was|has|that|which|would|creates?d?|runs|sets) "
)
OPTION_WITH_VALUE = re.compile(rf"^\s*--[a-z-]+[ =]{VALUE}(?:=| --)")  # a part, to be joined with a command


def text_of(node: ast.AST) -> str:
    """Return the string that an expression makes, with VALUE for each part that is not a literal."""
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        return node.value
    if isinstance(node, ast.JoinedStr):
        return "".join(map(text_of, node.values))
    if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Add):
        return text_of(node.left) + text_of(node.right)
    if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Mod):
        return re.sub(r"%(\(\w+\))?[sdr]", VALUE, text_of(node.left))
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
        if node.func.attr == "format":
            return re.sub(r"\{[^{}]*\}", VALUE, text_of(node.func.value))
        if node.func.attr == "join" and node.args and isinstance(node.args[0], ast.List | ast.Tuple):
            return text_of(node.func.value).join(map(text_of, node.args[0].elts))
    return VALUE


def faults(source: str) -> Iterator[int]:
    """Yield the lines that put a value into a command without quoting it."""
    tree = ast.parse(source)
    calls = [node for node in ast.walk(tree) if isinstance(node, ast.Call)]
    session_names = {
        argument
        for call in calls
        if ast.unparse(call.func).endswith(("connect_as_admin", "connect", "Connection", "open_pipeline"))
        for argument in (*call.args, *(keyword.value for keyword in call.keywords))
    }
    for node in ast.walk(tree):
        if not isinstance(node, ast.JoinedStr | ast.BinOp | ast.Call) or node in session_names:
            continue
        text = text_of(node)
        unquoted = any(not PROSE.search(match[0]) for match in UNQUOTED.finditer(text))
        if unquoted or OPTION_WITH_VALUE.search(text):
            yield node.lineno
    for call in calls:
        name = ast.unparse(call.func)
        is_builder = name == "shell.command" or (name == "command" and "text.shell import" in source)
        if (is_builder and VALUE in text_of(call.args[0])) or name in ("shlex.quote", "shlex.join"):
            yield call.lineno


def test_printed_shell_commands_are_always_built_with_the_quoting_helper() -> None:
    found = {
        f"{path.relative_to(ROOT)}:{line}"
        for path in FILES
        if path.name != "shell.py"
        for line in faults(path.read_text("utf-8"))
    }
    assert not found, f"use shell.command in {' '.join(sorted(found))}"


def test_every_printed_command_starts_with_a_program_the_output_formatter_knows() -> None:
    templates = {
        text_of(node.args[0])
        for path in FILES
        for node in ast.walk(ast.parse(path.read_text("utf-8")))
        if isinstance(node, ast.Call) and ast.unparse(node.func) in ("command", "shell.command") and node.args
    }
    programs = {template.split()[0] for template in templates} - {"{}", VALUE}
    assert [program for program in programs if not re.fullmatch(shell.PROGRAMS, program)] == []


@pytest.mark.parametrize(
    "source",
    [
        'f"choose one: outboxctl adopt --connector {name} --table T"',
        'f"outboxctl connectors offsets set {position}"',
        "f\"outboxctl --connector '{name}' status\"",
        '"run outboxctl adopt " + options',
        '"outboxctl connectors resume {}".format(name)',
        '"psql -d %s" % database',
        '" ".join(["outboxctl", "connectors", "resume", name])',
        'f"kafka-topics.sh --bootstrap-server kafka:9092 --create --topic {topic}"',
        'f"--resolve {key}=VALUE"',
        'shell.command(f"{program} {{}}", name)',
    ],
)
def test_lint_check_detects_shell_commands_built_without_the_quoting_helper(source: str) -> None:
    assert list(faults(source))
