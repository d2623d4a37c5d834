"""Create, upgrade and flush our tables in a Django project."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import django.conf
from django.apps import AppConfig
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.base.creation import TEST_DATABASE_PREFIX
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations import Migration
from django.db.migrations.operations.base import Operation
from django.db.migrations.recorder import MigrationRecorder
from django.db.migrations.state import ProjectState
from psycopg import sql

from outbox_connectors.errors import UsageError
from outbox_consumers import inbox_script
from outbox_pipeline import sql as statements
from outbox_pipeline.frameworks import ddl
from outbox_pipeline.frameworks.django import settings


class CreateTables(Operation):
    """Create any missing tables. Reversing the migration keeps them, as events may be undelivered."""

    def describe(self) -> str:
        return "Create the tables of outbox and inbox"

    def state_forwards(self, app_label: str, state: ProjectState) -> None:
        pass

    def database_forwards(
        self, app_label: str, editor: BaseDatabaseSchemaEditor, before: ProjectState, after: ProjectState
    ) -> None:
        for script in _scripts(editor.connection):
            editor.execute(script, params=None)

    def database_backwards(
        self, app_label: str, editor: BaseDatabaseSchemaEditor, before: ProjectState, after: ProjectState
    ) -> None:
        pass


def after_migrate(
    sender: AppConfig, using: str, plan: Sequence[tuple[Migration, bool]] | None = None, **_: object
) -> None:
    """Handle the post_migrate signal by adding any tables that a new release or a changed setting needs.

    Does nothing after a backward migration or if none of this app's migrations is applied, so that
    deliberately dropped tables are not recreated.

    Django's `flush` command also sends this signal, but without a migration plan. The outbox and inbox tables
    are then emptied if this is a test database. In other databases they keep their rows, because otherwise
    undelivered events would be lost and handled events could be handled again.
    """
    connection, setting = connections[using], settings.read()
    if any(backwards for _, backwards in plan or ()) or _is_unapplied(sender.label, connection):
        return

    todo = list(_scripts(connection))
    if todo and plan is None and _is_for_tests(connection):
        names = sql.SQL(", ").join(ddl.table_names(setting.load_definition(), setting.inbox))
        todo.append(statements.compose("empty_tables", tables=names).as_string(None))
    for statement in todo:
        with connection.cursor() as cursor:
            cursor.execute(statement)


def require_postgresql(connection: BaseDatabaseWrapper) -> None:
    """Raise UsageError if the connection is not to PostgreSQL."""
    if connection.vendor != "postgresql":
        raise UsageError(
            f"outbox and inbox need PostgreSQL, not {connection.display_name}",
            where=f"DATABASES[{connection.alias!r}]",
            remedy='use PostgreSQL, or set another alias in OUTBOX["DATABASE"]',
        )


def takes_tables(connection: BaseDatabaseWrapper) -> bool:
    """Return whether the tables can be created in this database.

    Returns True for PostgreSQL and False for SQLite, which tests may use. Raises UsageError otherwise.
    """
    if connection.vendor == "sqlite":
        return False
    require_postgresql(connection)
    return True


def _scripts(connection: BaseDatabaseWrapper) -> Iterator[str]:
    setting = settings.read()
    if connection.alias != setting.database or not takes_tables(connection):
        return
    if definition := setting.load_definition():
        yield ddl.outbox_script(definition)
    if setting.inbox is not None:
        yield inbox_script(setting.inbox, webhooks=setting.webhooks)


def _is_unapplied(label: str, connection: BaseDatabaseWrapper) -> bool:
    """Return whether the app's migrations are enabled but none is applied. Test runners can disable them."""
    modules = django.conf.settings.MIGRATION_MODULES
    if label in modules and modules[label] is None:
        return False
    return not any(app == label for app, _ in MigrationRecorder(connection).applied_migrations())


def _is_for_tests(connection: BaseDatabaseWrapper) -> bool:
    """Return whether this is a test database. Parallel test runs append a suffix to its name."""
    name, chosen = connection.settings_dict["NAME"] or "", connection.settings_dict["TEST"]["NAME"]
    return bool(name == chosen or name.startswith(f"{chosen}_" if chosen else TEST_DATABASE_PREFIX))
