"""Write a password into each subfolder NAME: $OUTBOX_NAME_PASSWORD, else the one there, else a new one."""

import os
import secrets
import sys
from pathlib import Path


def write(path: Path, text: str, mode: int) -> None:
    """Replace a file atomically, since running services read it."""
    draft = path.with_suffix(".new")
    draft.write_text(text, "utf-8")
    draft.chmod(mode)
    draft.replace(path)


for folder in Path(sys.argv[1]).iterdir():
    file = folder / "password"
    fallback = file.read_text("utf-8") if file.exists() else secrets.token_hex(24)
    password = os.environ.get(f"OUTBOX_{folder.name.upper()}_PASSWORD") or fallback
    write(file, password, 0o644)  # the services that mount the volume have different users
    escaped = password.replace("\\", "\\\\").replace(":", "\\:")
    write(folder / "pgpass", f"*:*:*:*:{escaped}\n", 0o600)
