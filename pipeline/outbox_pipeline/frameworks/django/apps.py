"""The Django app and its system checks."""

from __future__ import annotations

from collections.abc import Sequence
from importlib.util import find_spec

from django.apps import AppConfig
from django.core import checks
from django.db import connections
from django.db.models.signals import post_migrate

from outbox_connectors.errors import OutboxError
from outbox_consumers import application
from outbox_consumers.names.handled_events import CONSUMER_IMPORTS
from outbox_pipeline.frameworks.django import settings, tables


class OutboxConfig(AppConfig):
    """Registers the system checks, and keeps the tables up to date after `migrate`."""

    name = "outbox_pipeline.frameworks.django"
    label = "outbox_pipeline"
    verbose_name = "Outbox"

    def ready(self) -> None:
        checks.register(check_project)
        checks.register(check_driver)
        post_migrate.connect(tables.after_migrate, sender=self)
        CONSUMER_IMPORTS.add(import_listed_consumers)


def import_listed_consumers() -> None:
    """Import the consumers in OUTBOX["CONSUMERS"], so that each of them knows the handlers of the others."""
    for reference in settings.read().consumers:
        application.load(reference)


def check_project(databases: Sequence[str] | None = None, **_: object) -> list[checks.CheckMessage]:
    """Check the project's configuration, and report the first error.

    The checks cover the OUTBOX setting (E001), the database (E002), the definition (E003) and the consumers
    (E004). The definition is loaded only when databases are checked, because it may need environment
    variables that are set only in deployment.
    """
    code = "E001"
    try:
        setting = settings.read()
        code = "E002"
        takes_tables = tables.takes_tables(connections[setting.database])
        code = "E003"
        if databases and takes_tables:
            setting.load_definition()
        code = "E004"
        import_listed_consumers()
    except OutboxError as error:
        problem = f"{error.where}: {error.problem}" if error.where else error.problem
        return [checks.Error(problem, hint=error.remedy or None, id=f"outbox_pipeline.{code}")]
    return []


def check_driver(**_: object) -> list[checks.CheckMessage]:
    """Warn (W001) if psycopg2 is installed, because Django will use psycopg 3 instead."""
    if find_spec("psycopg2") is None:
        return []
    hint = (
        "review code that imports psycopg2, such as its exceptions and adapters, then uninstall psycopg2 or "
        "add this id to SILENCED_SYSTEM_CHECKS"
    )
    problem = "psycopg2 is installed, but Django now uses psycopg 3, which outbox-pipeline requires"
    return [checks.Warning(problem, hint=hint, id="outbox_pipeline.W001")]
