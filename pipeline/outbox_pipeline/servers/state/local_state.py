"""Files in which commands remember something on this machine, under `$XDG_STATE_HOME/outboxctl`."""

from __future__ import annotations

import hashlib
import os
import tempfile
from collections.abc import Mapping
from pathlib import Path


def path_of(environ: Mapping[str, str], prefix: str, key: str) -> Path:
    """Return the path for `key`, which may be any text. Its name begins with `prefix`."""
    home = Path(environ.get("HOME", "") or "/")
    state = Path(environ.get("XDG_STATE_HOME", "") or home / ".local" / "state")
    digest = hashlib.sha256(key.encode(errors="replace")).hexdigest()[:12]
    return state / "outboxctl" / f"{prefix}-{digest}"


def write(path: Path, text: str) -> None:
    """Replace a file atomically, and create its folder for this user alone. Raises OSError."""
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=path.name)
    try:
        with os.fdopen(descriptor, "w", encoding="utf-8") as file:
            file.write(text)
        os.replace(temporary, path)
    except OSError:
        Path(temporary).unlink(missing_ok=True)
        raise
