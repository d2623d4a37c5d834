"""Load SQL statements from a package's `.sql` files.

Each file holds one statement, and its first line says what the statement is for. Values are written as
`%(name)s` parameters. Identifiers are written as `{name}` placeholders, which callers fill with
`psycopg.sql`.

A statement can have variants for newer servers. For example, `slot_status_pg17.sql` replaces
`slot_status.sql` on PostgreSQL 17 and later.
"""

from __future__ import annotations

import re
from functools import cache
from importlib import resources
from typing import LiteralString

_VARIANT = re.compile(r"^(?P<name>.+)_pg(?P<major>\d+)$")


@cache
def variants(package: str) -> dict[str, dict[int, str]]:
    """Index a package's SQL files as `{statement name: {minimum PostgreSQL major version: file name}}`."""
    found: dict[str, dict[int, str]] = {}
    for entry in resources.files(package).iterdir():
        if not entry.name.endswith(".sql"):
            continue
        stem = entry.name.removesuffix(".sql")
        variant = _VARIANT.match(stem)
        name, major = (variant["name"], int(variant["major"])) if variant else (stem, 0)
        found.setdefault(name, {})[major] = entry.name
    return found


@cache
def read(package: str, name: str, server_major: int = 0) -> LiteralString:
    """Read the SQL statement `name` from the `.sql` files of `package`.

    Raises KeyError for a name without a file, which is a programming error.
    """
    files = variants(package)[name]
    best = max(major for major in files if major <= server_major)
    return resources.files(package).joinpath(files[best]).read_text("utf-8")
