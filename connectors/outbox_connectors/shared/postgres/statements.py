"""Load SQL statements from a package's `.sql` files, one file for each topic.

A statement begins with the line `-- name: NAME`, followed by a line that describes its purpose. Names are
unique in the package. Values are `%(name)s` parameters. Identifiers are `{name}` placeholders, which callers
fill with `psycopg.sql`. `NAME_pg17` replaces `NAME` on PostgreSQL 17 and later.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import cache
from importlib import resources
from typing import LiteralString

_NAME = re.compile(r"\n-- name: (\w+?)(?:_pg(\d+))?\n")


@cache
def variants(package: str) -> Mapping[str, Mapping[int, LiteralString]]:
    """Return a package's statements as `{name: {lowest PostgreSQL major version: text}}`."""
    by_name: dict[str, dict[int, LiteralString]] = {}
    for file in resources.files(package).iterdir():
        if file.name.endswith(".sql"):
            _, *parts = _NAME.split(file.read_text("utf-8"))
            for name, major, text in zip(parts[::3], parts[1::3], parts[2::3], strict=True):
                by_name.setdefault(name, {})[int(major or 0)] = text
    return by_name


@cache
def read(package: str, name: str, server_major: int = 0) -> LiteralString:
    """Return the newest variant of statement `name` for `server_major`. An unknown name raises KeyError."""
    texts = variants(package)[name]
    return texts[max(major for major in texts if major <= server_major)]
