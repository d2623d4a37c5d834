"""Manage local files: the state under `$XDG_STATE_HOME/outboxctl`, and temporary files."""

from __future__ import annotations

import hashlib
import os
import tempfile
from collections.abc import Mapping
from pathlib import Path

from outbox_connectors.errors import Failed


def path_of(environ: Mapping[str, str], prefix: str, key: str) -> Path:
    """Return the path of the state file for `key`, which may be any text. Its name starts with `prefix`."""
    home = Path(environ.get("HOME", "") or "/")
    state = Path(environ.get("XDG_STATE_HOME", "") or home / ".local" / "state")
    digest = hashlib.sha256(key.encode(errors="replace")).hexdigest()[:12]
    return state / "outboxctl" / f"{prefix}-{digest}"


def write(path: Path, text: str) -> None:
    """Replace a file atomically, creating its folder with mode 0700 if needed. May raise OSError."""
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=path.name)
    try:
        with os.fdopen(descriptor, "w", encoding="utf-8") as file:
            file.write(text)
        os.replace(temporary, path)
    except OSError:
        Path(temporary).unlink(missing_ok=True)
        raise


def find_temporary_folder() -> str:
    """Return the folder for temporary files. Raises Failed if no writable folder exists."""
    try:
        return tempfile.gettempdir()
    except FileNotFoundError:
        raise Failed(
            "there is no writable folder for temporary files",
            remedy="set TMPDIR to a writable folder. In a read-only container, mount a volume at /tmp",
        ) from None
