"""Build the command prefix that runs outboxctl through Django, so that it uses the project's database."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from outbox_connectors.shared.text import shell


def outboxctl_invocation(options: Mapping[str, Any]) -> shell.Command:
    """Return the prefix for a suggested outboxctl command, based on the running command's options."""
    if Path(sys.argv[0]).name == "manage.py":
        program = [sys.argv[0]]
        settings_module = options.get("settings")
    else:
        program = ["-m", "django"]
        settings_module = os.environ.get("DJANGO_SETTINGS_MODULE")

    chosen = [f"--settings={settings_module}"] if settings_module else []
    if options.get("pythonpath"):
        chosen.append(f"--pythonpath={options['pythonpath']}")
    return shell.command("python {} outboxctl {}", program, chosen)
