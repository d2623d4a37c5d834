"""Pass a value with a secret to an option such as --dsn, which takes it only from a file."""

from __future__ import annotations

import atexit
import os
import tempfile
from functools import cache


@cache
def from_file(value: str) -> str:
    """Return `@FILE` for a file that holds the value until the test run ends."""
    with tempfile.NamedTemporaryFile("w", encoding="utf-8", delete=False) as file:
        file.write(value)
    atexit.register(os.unlink, file.name)
    return f"@{file.name}"
