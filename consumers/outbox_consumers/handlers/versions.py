"""The releases of psycopg, SQLAlchemy and Django in whose transactions handlers may run.

A handler's effects happen once only if these libraries begin and end transactions as we expect. So a series
is accepted once the differential test passes on it. `scripts/try-libraries` runs the lowest and the newest.
"""

from __future__ import annotations

import re
from typing import Final

from outbox_consumers.errors import UsageError

# By package: the lowest release, and the newest series.
SUPPORTED: Final = {
    "psycopg": ((3, 2, 2), (3, 3)),
    "SQLAlchemy": ((2, 0, 23), (2, 1)),
    "Django": ((5, 2, 0), (6, 1)),
}


def require_supported(package: str, version: str) -> None:
    """Raise UsageError unless `version` of the package is one of SUPPORTED."""
    lowest, newest = SUPPORTED[package]
    parts = re.match(r"(\d+)\.(\d+)(?:\.(\d+))?", version)
    release = tuple(int(part or 0) for part in parts.groups()) if parts else ()
    if release < lowest or release[:2] > newest:
        first = ".".join(map(str, lowest))
        raise UsageError(
            f"handlers are tested with {package} {first} to {newest[0]}.{newest[1]}.x, not with {version}",
            remedy=f"pip install '{package}>={first},<{newest[0]}.{newest[1] + 1}'",
        )
