"""Since the previous release, our tables, indexes and functions have changed only in ways that are upgraded.

An upgrade creates missing objects and adds the columns below `table_upgrades.MARKER`. It also replaces the
function that finishes a job. Any other index or function that has to change needs a new name. tests/upgrades
runs the upgrade itself.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from pathlib import Path

import pytest

from local_stack.layout import REPOSITORY
from outbox_connectors.definition import TableName
from outbox_connectors.shared.postgres.table_upgrades import MARKER
from outbox_consumers.inbox import schema
from outbox_consumers.migration import inbox_steps
from outbox_pipeline.servers.postgres import auxiliary_tables
from support import previous_release

CREATES_OBJECT = re.compile(r"CREATE (OR REPLACE |UNIQUE |UNLOGGED )?(TABLE|INDEX|FUNCTION|VIEW|TRIGGER) ")
CAN_BE_ADDED = re.compile(r"[a-z_]+ (?!.*(NOT NULL|PRIMARY KEY|UNIQUE|GENERATED)).+|[a-z_]+ .+ DEFAULT .+")


def read_definitions(roots: Iterable[Path]) -> dict[str, str]:
    """Return the statements that create an object, by source root and name."""
    definitions = {}
    for root in roots:
        for file in root.glob("*/sql/*.sql"):
            _, *parts = re.split(r"\n-- name: (\w+)\n", file.read_text("utf-8"))
            for name, text in zip(parts[::2], parts[1::2], strict=True):
                if CREATES_OBJECT.match("\n".join(lines_of(text))):
                    definitions[f"{root.name}/{name}"] = text
    return definitions


def lines_of(text: str) -> list[str]:
    lines = (line.strip().removesuffix(",") for line in text.splitlines())
    return [line for line in lines if line and not line.startswith("--")]


def changes_without_upgrade(before: str, now: str) -> list[str]:
    """List the lines that differ, apart from columns that are added or that can stay behind unused."""
    added = {line for line in lines_of(now.partition(MARKER)[2]) if CAN_BE_ADDED.fullmatch(line)}
    unused = {line for line in lines_of(before) if CAN_BE_ADDED.fullmatch(line) and not has_column(now, line)}
    new_lines = set(lines_of(now)) - set(lines_of(before))
    former_lines = set(lines_of(before)) - set(lines_of(now))
    return sorted((new_lines - added) | (former_lines - unused))


def has_column(statement: str, column: str) -> bool:
    return any(line.split()[0] == column.split()[0] for line in lines_of(statement))


CURRENT = read_definitions(REPOSITORY / root for root in previous_release.SOURCE_ROOTS)


@pytest.mark.parametrize("revision", previous_release.FORMATS.values())
def test_every_schema_change_since_an_earlier_format_has_a_migration(tmp_path: Path, revision: str) -> None:
    previous = read_definitions(previous_release.extract(tmp_path, revision))
    assert "pipeline/gap_create" in previous
    previous.pop("consumers/durable_create_finish_job", None)

    changes = {
        name: changes_without_upgrade(previous[name], CURRENT[name]) for name in previous.keys() & CURRENT
    }
    assert {name: lines for name, lines in changes.items() if lines} == {}


def test_a_change_to_the_tables_comes_with_a_django_migration() -> None:
    """Otherwise `migrate --check` would not notice it. Add a migration, and then update both values."""
    migrations = REPOSITORY / "pipeline/outbox_pipeline/frameworks/django/migrations"
    lines = [line for name in sorted(CURRENT) for line in lines_of(CURRENT[name])]
    digest = hashlib.sha256("\n".join(lines).encode()).hexdigest()[:12]
    assert (max(file.stem for file in migrations.glob("0*.py")), digest) == (
        "0005_journal_identity",
        "36179b236678",
    )


def test_schema_upgrades_cover_every_added_column() -> None:
    outbox = TableName("public", "outbox")
    reached = [column for _, column in schema.added_columns(inbox_steps("inbox", webhooks=True))]
    for suffix in auxiliary_tables.CREATE_STATEMENTS:
        reached += auxiliary_tables.added_columns(outbox, suffix)

    below_markers = [text.partition(MARKER)[2].partition("\n)")[0] for text in CURRENT.values()]
    declared = {line for columns in below_markers for line in lines_of(columns) if line[0].islower()}
    assert declared == {f"{column.name} {column.definition}" for column in reached}


BEFORE = "CREATE TABLE t (\n    a int NOT NULL,\n    b text\n)"


@pytest.mark.parametrize(
    ("columns", "rejected"),
    [
        (["a int NOT NULL", "b text", MARKER, "c text"], []),
        (["a int NOT NULL", "b text", MARKER, "c int NOT NULL DEFAULT 0"], []),
        (["a int NOT NULL", "b text", "c text"], ["c text"]),
        (["a int NOT NULL", "b text", MARKER, "c int NOT NULL"], ["c int NOT NULL"]),
        (["a int NOT NULL", "b text", MARKER, "CHECK (a > 0)"], ["CHECK (a > 0)"]),
        (["a int NOT NULL", MARKER, "b jsonb"], ["b text"]),
        (["b text"], ["a int NOT NULL"]),
    ],
)
def test_schema_compatibility_check_rejects_table_changes_that_cannot_be_migrated(
    columns: list[str], rejected: list[str]
) -> None:
    now = "CREATE TABLE t (\n    " + ",\n    ".join(columns) + "\n)"
    assert changes_without_upgrade(BEFORE, now) == rejected
