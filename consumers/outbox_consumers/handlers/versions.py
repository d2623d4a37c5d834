"""The versions of psycopg, SQLAlchemy and Django that are supported for handlers.

The exactly-once guarantee depends on how these libraries begin and end transactions. A release series is
therefore listed only after it passes the differential test, which `scripts/try-libraries` runs. A newer
version only causes a warning, because an error would stop the whole application that imports the consumer.
A consumer does not start, however, if psycopg lacks an attribute that a handler's connection relies on (see
`connection.require_psycopg_internals`).
"""

from __future__ import annotations

import re
from typing import Final

from outbox_consumers.errors import UsageError, warn_once

# By package: the lowest release, and the newest series that is tested.
SUPPORTED: Final = {
    "psycopg": ((3, 2, 2), (3, 3)),
    "SQLAlchemy": ((2, 0, 23), (2, 1)),
    "Django": ((5, 2, 0), (6, 1)),
}


def require_supported(package: str, version: str) -> None:
    """Raise UsageError if `version` of the package is older than SUPPORTED, and warn once if it is newer."""
    lowest, newest = SUPPORTED[package]
    parts = re.match(r"(\d+)\.(\d+)(?:\.(\d+))?", version)
    release = tuple(int(part or 0) for part in parts.groups()) if parts else None

    if release is not None and release < lowest:
        first = ".".join(map(str, lowest))
        raise UsageError(
            f"handlers need {package} {first} or later, not {version}",
            remedy=f"pip install '{package}>={first}'",
        )

    if release is None or release[:2] > newest:
        # In the log, because an application that turns Python's warnings into errors would stop.
        warn_once(
            f"handlers are tested with {package} up to {newest[0]}.{newest[1]}.x, not with {version}; "
            "upgrade outbox-pipeline, or test your handlers with this release"
        )
