"""Keep a copy of a connector's configuration before `register` replaces it."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from datetime import datetime
from pathlib import Path

from outbox_connectors.errors import Failed
from outbox_connectors.shared.text.escaping import json_text


def save_copy(folder: Path, name: str, config: Mapping[str, str], now: datetime) -> Path:
    """Save a configuration to a new file with mode 0600, and return the path.

    Plain-text secrets are included so that the configuration can be restored. Raises Failed if the file
    cannot be written.
    """
    safe_name = re.sub(r"[^A-Za-z0-9._-]", "_", name)
    path = folder / f"{safe_name}.{now:%Y%m%dT%H%M%S.%fZ}.json"
    document = {"name": name, "config": {key: value for key, value in config.items() if key != "name"}}

    try:
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w", encoding="utf-8") as file:
            file.write(json_text(document, indent=2) + "\n")
    except OSError as error:
        raise Failed(
            f"the current configuration cannot be saved: {error.strerror}",
            where=str(path),
            remedy="choose a folder with --backup-dir; nothing was changed",
        ) from error
    return path
