"""Other libraries are used through their public interfaces, apart from the names listed here."""

from __future__ import annotations

import ast
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest
from django.db.backends.base.base import BaseDatabaseWrapper
from psycopg import AsyncCursor
from sqlalchemy import Engine

from outbox_consumers.handlers.versions import SUPPORTED

ROOT: Final = Path(__file__).parents[2]
SOURCES: Final = {
    path: path.read_text()
    for package in ("connectors", "consumers", "pipeline")
    for path in (ROOT / package).rglob("*.py")
}

# With the file that uses it. A change of this list needs a run of scripts/try-libraries.
PRIVATE: Final = {
    "_prepared": "connection.py",  # psycopg: the prepared statements of a session
    "_flushing": "sqlalchemy.py",  # SQLAlchemy: whether a listener of a flush is calling
    "_is_coroutine": "__init__.py",  # asyncio: Python 3.11 has no inspect.markcoroutinefunction
}
# These have no underscore, but their libraries do not document them either.
UNDOCUMENTED: Final = {
    "wait": "connection.py",  # psycopg: all I/O passes through it
    "lock": "connection.py",  # psycopg: held for each statement, so that threads can share a connection
    "error_from_result": "connection.py",  # psycopg: the exception for a failed result
    "dispatch": "joined_session.py",  # SQLAlchemy: calls a session's listeners
    "connection_callable": "joined_session.py",  # SQLAlchemy: set if a flush chooses a bind for each row
    "atomic_blocks": "django.py",  # Django: the open atomic() blocks
    "closed_in_transaction": "django.py",
    "needs_rollback": "django.py",
    "await_only": "sqlalchemy_transaction.py",  # SQLAlchemy: waits in the synchronous code of an AsyncSession
}
# These are overridden, or reached in a way that the search for attributes misses. Each has its file, the text
# that uses it there, and the class that must still have it.
INDIRECT: Final = {
    # Django: a backend may override it to run code before a commit, and COMMIT must then not be sent early.
    "_commit": ("django.py", '"_commit"', BaseDatabaseWrapper),
    # SQLAlchemy: `dispatch.commit` tells whether the event `commit` has any listener, for the same reason.
    # The public `event.contains` can only ask for a listener that is known.
    "commit": ("sqlalchemy_transaction.py", "connection.dispatch.commit", Engine.dispatch),
    # SQLAlchemy: a tenant's engine cannot share the connection if one of these listeners would be skipped.
    **{
        name: ("schema_maps.py", f"engine.dispatch.{name}", Engine.dispatch)
        for name in ("begin", "engine_connect", "before_execute", "before_cursor_execute")
    },
    # psycopg: a cursor's libpq connection, which for a handler is known only at its first statement.
    "_pgconn": ("connection.py", "def _pgconn(", AsyncCursor),
}
DOCUMENTED: Final = {"_asdict", "_current_frames", "_exit", "_fields", "_make", "_replace"}  # by Python
SURGERY: Final = re.compile(
    r"\.__class__ = |\.__dict__ = |object\.__new__\(|f_locals|getclosurevars"
    r"|vars\([\w.]+\)(\.update|\[.*\] =)"
)


Nodes = list[tuple[Path, ast.AST]]


@pytest.fixture(scope="module")
def nodes() -> Nodes:
    """Every node of the three packages. At import, each worker of each run would spend seconds on this."""
    return [(path, node) for path, text in SOURCES.items() for node in ast.walk(ast.parse(text))]


def own_names(nodes: Nodes) -> Iterator[str]:
    for _, node in nodes:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield node.name
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            yield node.attr


def test_only_allowlisted_private_attributes_of_other_libraries_are_used(nodes: Nodes) -> None:
    own = {*own_names(nodes), *DOCUMENTED} - PRIVATE.keys()
    used = {
        (node.attr, path.name)
        for path, node in nodes
        if isinstance(node, ast.Attribute) and re.match("_[a-z]", node.attr) and node.attr not in own
    }
    assert used == set(PRIVATE.items())


def test_allowlisted_undocumented_library_attributes_are_still_in_use(nodes: Nodes) -> None:
    used = {(node.attr, path.name) for path, node in nodes if isinstance(node, ast.Attribute)}
    assert set(UNDOCUMENTED.items()) <= used


def test_indirectly_accessed_library_attributes_still_exist_and_are_still_used() -> None:
    for name, (file, usage, owner) in INDIRECT.items():
        assert any(usage in text for path, text in SOURCES.items() if path.name == file), name
        assert hasattr(owner, name), name


def test_no_private_name_is_imported_from_another_library(nodes: Nodes) -> None:
    imported = [
        f"{node.module}.{alias.name}"
        for _, node in nodes
        if isinstance(node, ast.ImportFrom) and node.module and not node.module.startswith(("outbox_", "__"))
        for alias in node.names
    ]
    assert [name for name in imported if re.search(r"\._[a-zA-Z]", name)] == []


def test_no_code_reassigns_an_object_class_or_inspects_stack_frames() -> None:
    assert [path.relative_to(ROOT) for path, text in SOURCES.items() if SURGERY.search(text)] == []


def test_supported_library_versions_match_the_docs_and_the_package_requirements() -> None:
    page = (ROOT / "docs/project/compatibility.md").read_text()
    for package, (lowest, newest) in SUPPORTED.items():
        assert f"| {package} | {'.'.join(map(str, lowest))} | {newest[0]}.{newest[1]}.x |" in page
    required = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    lowest, _ = SUPPORTED["psycopg"]
    assert f"psycopg>={'.'.join(map(str, lowest))}" in required
