"""A value gets into a printed command only through `shell.command`, which quotes it."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from outbox_pipeline.cli import COMMANDS, cli

ROOT = Path(__file__).parents[2]
PACKAGES = ("connectors/outbox_connectors", "pipeline/outbox_pipeline", "consumers/outbox_consumers")
FILES = [path for package in PACKAGES for path in (ROOT / package).rglob("*.py")]
OPEN_SESSIONS = ("connect_as_admin", "connect", "Connection", "open_pipeline")
# These modules name commands in help texts, in files or comments that they write, or as a finding's source.
STORE_OR_DOCUMENT_COMMANDS = {
    "shard_layout",
    "definition",
    "description",
    "doctor",
    "monitoring",
    "polled_table",
}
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
        if ast.unparse(call.func).endswith(OPEN_SESSIONS)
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
        is_builder = name in ("shell.command", "outboxctl")
        is_builder |= name == "command" and re.search(r"text.shell import .*\bcommand\b", source) is not None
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


def test_every_suggested_outboxctl_command_exists_and_has_the_options_that_it_is_given() -> None:
    templates = {
        text_of(node.args[0])
        for path in FILES
        for node in ast.walk(ast.parse(path.read_text("utf-8")))
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "outboxctl"
    }
    assert "relay --init" in templates
    assert [one for one in sorted(templates) if not one.startswith("{}") and not is_accepted(one)] == []


def is_accepted(template: str) -> bool:
    command, words = cli, template.split()
    while words and isinstance(command, click.Group) and words[0].islower() and words[0][0] != "-":
        command = command.get_command(click.Context(command), words.pop(0))
    if command in (None, cli):
        return False
    known = {name for option in command.get_params(click.Context(command)) for name in option.opts}
    return known.issuperset(word for word in words if word.startswith("--"))


def test_no_message_spells_out_an_outboxctl_command() -> None:
    """As a value, it is printed as `python manage.py outboxctl ...` where that is needed."""
    spelled_out = re.compile(rf"outboxctl (?:{'|'.join(COMMANDS)})\b")
    found = set()
    for path in FILES:
        tree = ast.parse(path.read_text("utf-8"))
        exempt = {inner for node in ast.walk(tree) if is_no_message(node) for inner in ast.walk(node)}
        texts = (node for node in ast.walk(tree) if isinstance(node, ast.Constant) and node not in exempt)
        if any(spelled_out.search(str(text.value)) for text in texts):
            found.add(path.stem)
    assert found == STORE_OR_DOCUMENT_COMMANDS


def is_no_message(node: ast.AST) -> bool:
    """Return whether a node is a docstring, a help text or the name of a session."""
    if isinstance(node, ast.Expr):
        return isinstance(node.value, ast.Constant)
    if isinstance(node, ast.keyword):
        return node.arg in ("help", "epilog", "application_name")
    if isinstance(node, ast.Call):
        return ast.unparse(node.func).endswith(OPEN_SESSIONS)
    target = ast.unparse(node).partition(" = ")[0] if isinstance(node, ast.Assign | ast.AnnAssign) else ""
    return re.search("(?i)application|session|sender", target) is not None


def test_no_command_is_formatted_while_a_module_is_imported() -> None:
    """The way of invocation is not known yet."""
    program = """
import importlib, pkgutil
from outbox_connectors.shared.text import shell

shell.Outboxctl.__str__ = None
for name in ("outbox_connectors", "outbox_consumers", "outbox_pipeline"):
    for module in pkgutil.walk_packages(importlib.import_module(name).__path__, f"{name}."):
        if ".django" not in module.name:
            importlib.import_module(module.name)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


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
