"""Build the outboxctl commands that messages about a consumer suggest."""

from __future__ import annotations

import os
import sys
from datetime import datetime

from outbox_connectors.shared.text.shell import (
    Command,
    Outboxctl,
    ShellVariable,
    command,
    invocation,
    outboxctl,
)


def reference_to(application: object) -> str | None:
    """Return MODULE:APP for an application, if it is a variable of a module that outboxctl can import."""
    for module_name, module in list(sys.modules.items()):
        if not module_name.startswith("__"):
            for name, value in list(getattr(module, "__dict__", {}).items()):
                if value is application:
                    return f"{module_name}:{name}"
    return None


def application_argument(reference: str | None) -> str | ShellVariable:
    """Return MODULE:APP, or a shell variable for the user to set if the reference is unknown."""
    return reference or ShellVariable("APP", "the application as module:name")


def rewind_command(moment: datetime, reference: str | None) -> Command:
    """Return the command that rewinds a consumer to a time in UTC. `reference` is MODULE:APP or None."""
    step = outboxctl("rewind {} --to {}", application_argument(reference), f"{moment:%Y-%m-%dT%H:%M:%SZ}")
    return with_django_settings(step)


def with_django_settings(step: Outboxctl) -> Command:
    """Add this process's DJANGO_SETTINGS_MODULE to a command, so that it also works in another shell."""
    settings_module = os.environ.get("DJANGO_SETTINGS_MODULE")
    if settings_module and invocation() is None:  # manage.py knows its settings
        return Command((*command("env {}", f"DJANGO_SETTINGS_MODULE={settings_module}").words, str(step)))
    return step
