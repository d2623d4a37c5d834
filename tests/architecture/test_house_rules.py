"""The rules of the house that a machine can check: sizes, names, SQL, promises of the text."""

from __future__ import annotations

import ast
import re
import subprocess
from collections import Counter
from functools import cache
from pathlib import Path

import pytest

from outbox_connectors.shared.postgres.statements import variants

ROOT = Path(__file__).parents[2]
PACKAGES = {
    "outbox_connectors": ROOT / "connectors" / "outbox_connectors",
    "outbox_pipeline": ROOT / "pipeline" / "outbox_pipeline",
    "outbox_consumers": ROOT / "consumers" / "outbox_consumers",
}
FORBIDDEN_NAMES = {"util", "utils", "common", "helpers", "manager", "misc"}


def tracked(*patterns: str) -> list[Path]:
    """List what git tracks or would track, so that build products never count."""
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "--", *patterns]
    names = subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True).stdout
    return [ROOT / name for name in sorted(set(names.splitlines())) if (ROOT / name).is_file()]


@cache
def nodes_of(path: Path) -> tuple[ast.AST, ...]:
    """Parse a file once and list its nodes, the module first."""
    return tuple(ast.walk(ast.parse(path.read_text("utf-8"))))


@cache
def code_lines(path: Path) -> frozenset[int]:
    """Return the numbers of the lines that are neither blank, nor a comment, nor part of a docstring."""
    docstrings: set[int] = set()
    for node in nodes_of(path):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            docstrings.update(line_numbers(node))

    lines = enumerate(path.read_text("utf-8").split("\n"), start=1)
    written = {number for number, line in lines if line.strip() and not line.lstrip().startswith("#")}
    return frozenset(written - docstrings)


def line_numbers(statement: ast.stmt) -> range:
    return range(statement.lineno, (statement.end_lineno or statement.lineno) + 1)


PYTHON = tracked("*.py")


def test_no_python_file_has_more_than_600_lines_of_code() -> None:
    assert [path for path in PYTHON if len(code_lines(path)) > 600] == []


def test_no_function_has_more_than_60_lines_of_code() -> None:
    long = [
        f"{path.relative_to(ROOT)}:{node.lineno} {node.name}"
        for path in PYTHON
        for node in nodes_of(path)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        and len(code_lines(path).intersection(line_numbers(node))) > 60
    ]
    assert long == []


def test_no_module_or_package_has_a_vague_name() -> None:
    vague = [p for p in PYTHON if p.stem in FORBIDDEN_NAMES or p.parent.name in FORBIDDEN_NAMES]
    assert vague == []


def _loaded_names(package: Path) -> set[str]:
    """Collect every literal name that the package's code asks its SQL loader for."""
    names: set[str] = set()
    for path in package.rglob("*.py"):
        for call in nodes_of(path):
            if not (isinstance(call, ast.Call) and call.args):
                continue
            function, first = call.func, call.args[0]
            named = isinstance(function, ast.Attribute) and function.attr in {"get", "compose"}
            owner = function.value if isinstance(function, ast.Attribute) else None
            if named and isinstance(owner, ast.Name) and owner.id in {"sql", "statements"}:
                values = [n.value for n in ast.walk(first) if isinstance(n, ast.Constant)]
                names |= {value for value in values if isinstance(value, str)}
    return names


@pytest.mark.parametrize("name", ["outbox_pipeline", "outbox_consumers"])
def test_every_named_sql_statement_is_defined_once_and_used_by_the_code(name: str) -> None:
    files = set(variants(f"{name}.sql"))
    written = [
        line
        for path in (PACKAGES[name] / "sql").glob("*.sql")
        for line in re.findall("-- name:", path.read_text("utf-8"))
    ]
    assert len(written) == sum(map(len, variants(f"{name}.sql").values())), "a name is used twice"
    strings = {
        node.value
        for path in PACKAGES[name].rglob("*.py")
        for node in nodes_of(path)
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    }
    assert {one.removesuffix("_adopted") for one in files} - strings == set(), "statements that nobody uses"
    assert _loaded_names(PACKAGES[name]) - files == set(), "statements that have no file"


def test_every_sql_file_and_statement_starts_with_a_descriptive_comment() -> None:
    texts = [path.read_text("utf-8") for path in tracked("*.sql")]
    parts = [part for text in texts for part in re.split(r"\n-- name: \w+\n", text)]
    assert [part for part in parts if not re.match(r"-- [A-Z].+\n", part)] == []


def test_no_long_sql_in_python() -> None:
    """SQL in Python hides from whoever reads the sql folders; a statement of one or two lines may stay."""
    found = [
        f"{path.relative_to(ROOT)}:{call.lineno}"
        for package in PACKAGES.values()
        for path in package.rglob("*.py")
        for call in nodes_of(path)
        if isinstance(call, ast.Call)
        and isinstance(call.func, ast.Attribute)
        and call.func.attr in {"execute", "executemany", "copy"}
        for text in ast.walk(call.args[0] if call.args else call.func)
        if isinstance(text, ast.Constant) and (text.end_lineno or 0) - text.lineno > 1
    ]
    assert found == []


def test_every_public_function_and_class_has_a_docstring() -> None:
    missing = [
        f"{path.relative_to(ROOT)}:{node.lineno} {node.name}"
        for package in PACKAGES.values()
        for path in package.rglob("*.py")
        for node in ast.iter_child_nodes(nodes_of(path)[0])
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
        and not node.name.startswith("_")
        and ast.get_docstring(node) is None
        # A rule is described by the headline of its verdict.
        and not any(
            ast.unparse(d).startswith(("overload", "VerdictKind(", "rule_of(")) for d in node.decorator_list
        )
    ]
    assert missing == []


def test_repository_contains_no_markers_of_unfinished_work() -> None:
    left_open = re.compile(r"\b(" + "|".join(["TO" + "DO", "FIX" + "ME", "XX" + "X", "HA" + "CK"]) + r")\b")
    found = []
    for path in tracked():
        if path.suffix in {".png", ".svg"} or path.name == "LICENSE":
            continue
        for number, text in enumerate(path.read_text("utf-8").splitlines(), 1):
            if left_open.search(text):
                found.append(f"{path.relative_to(ROOT)}:{number}: {text.strip()[:80]}")
    assert found == []


def test_exit_codes_are_documented() -> None:
    from outbox_connectors.errors import ExitCode

    guide = (ROOT / "docs" / "reference" / "exit-codes.md").read_text("utf-8")
    rows = re.findall(r"^\| (\d) \| ([A-Z]+) \|", guide, re.M)
    assert {int(code): name for code, name in rows} == {int(code): code.name for code in ExitCode}


def test_fixture_names_are_unique() -> None:
    """The plug-ins of tests/fixtures share one namespace: the last one of two would replace the first."""
    places: dict[str, list[str]] = {}
    for path in sorted((ROOT / "tests" / "fixtures").glob("*.py")):
        for node in ast.iter_child_nodes(nodes_of(path)[0]):
            if isinstance(node, ast.FunctionDef) and any(
                "fixture" in ast.unparse(d) for d in node.decorator_list
            ):
                places.setdefault(node.name, []).append(path.name)
    assert {name: files for name, files in places.items() if len(files) > 1} == {}


def test_public_class_names_are_unique_across_packages() -> None:
    """Django prescribes the names of commands and migrations, and names permissions after the models."""
    named_for_django = re.compile(r"frameworks/django/(management/|migrations/|models\.py)")
    names = Counter(
        node.name
        for package in PACKAGES.values()
        for path in package.rglob("*.py")
        if not named_for_django.search(path.as_posix())
        for node in nodes_of(path)
        if isinstance(node, ast.ClassDef) and not node.name.startswith("_")
    )
    assert {name for name, count in names.items() if count > 1} == set()


def test_pipeline_code_never_creates_psycopg_connections_or_cursors_directly() -> None:
    """Only the cursors of a connection from `servers.postgres` check a table before they use it."""
    unchecked = re.compile(r"psycopg\.(connect|\w*Cursor|\w*Connection\.connect)|(Client|Raw|Server)?Cursor")
    found = [
        f"{path.relative_to(ROOT)}:{call.lineno}"
        for path in PACKAGES["outbox_pipeline"].rglob("*.py")
        for call in nodes_of(path)
        if isinstance(call, ast.Call) and unchecked.fullmatch(ast.unparse(call.func))
    ]
    assert found == [], "use postgres.connect_as_admin and conn.cursor()"
