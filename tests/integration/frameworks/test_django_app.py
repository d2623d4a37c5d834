"""The Django app in a project of its own: migrate, flush, system checks, and loading a consumer."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from psycopg.conninfo import conninfo_to_dict

from fixtures.consumer import Bench
from fixtures.provision import NewSite
from fixtures.stack import Stack
from support import pages, previous_release
from support.harness import PROGRAM, Site

CONSUMER = """
from django.contrib.contenttypes.models import ContentType
from outbox_consumers import Consumer

app = Consumer("billing", kafka={"bootstrap.servers": "127.0.0.1:1"}, topics=["orders"])
"""
CHECKED = """
import json, sys
from django.core import checks
from django.test import override_settings

for setting in json.load(sys.stdin):
    with override_settings(OUTBOX=setting):
        found = checks.run_checks(databases=["default"])
        print(json.dumps(sorted(f"{one.id} {one.msg}; {one.hint}" for one in found)))
"""
TWO_CONSUMERS = """
from django.db import connection
from outbox_consumers import Consumer

print("loading")
common = {"kafka": {"bootstrap.servers": "127.0.0.1:1"}, "topics": ["orders"]}
mail = Consumer("mail", sessions=connection, **common)
elsewhere = Consumer("stock", dsn="dbname=another", **common)
"""
LISTED_CONSUMER = """
from outbox_consumers import Consumer

kafka = {{"bootstrap.servers": "{kafka}", "group.id": "{topic}.{name}"}}
app = Consumer("{name}", kafka=kafka, dsn={dsn!r}, topics=["{topic}"])
app.handler("{event_type}")(lambda conn, event: app.stop())
"""
LISTED_CONSUMERS = [
    ("billing", "billing", "Placed"),
    ("mail", "mail", "Placed"),
    ("billing_without_its_handler", "billing", "Paid"),
]
SKIPPED_TYPES = """
    INSERT INTO inbox_group (consumer, cluster_id, group_id, starts, unknown_types)
    SELECT name, 'cluster', name, '{}', '{"Rated": 0}' FROM unnest(ARRAY['mail', 'stock']) AS name RETURNING 1
"""
ROWS = """
    INSERT INTO outbox VALUES (gen_random_uuid(), 'a', '1', 'A', 1, NULL, now());
    INSERT INTO inbox VALUES (gen_random_uuid(), 'billing')
"""


@dataclass(frozen=True, slots=True)
class Project:
    site: Site
    folder: Path

    def configure(self, setting: dict[str, Any], **database: object) -> None:
        login = {key.upper(): value for key, value in conninfo_to_dict(self.site.database.conninfo).items()}
        default = {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": login.pop("DBNAME"),
            **login,
            **database,
        }
        databases = {
            "default": default,
            "other": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"},
            "dummy": {"ENGINE": "django.db.backends.dummy"},
        }
        apps = ["django.contrib.contenttypes", "outbox_pipeline.frameworks.django"]
        text = f"INSTALLED_APPS = {apps}\nDATABASES = {databases}\nOUTBOX = {setting}\n"
        (self.folder / "settings.py").write_text(text)

    def run(
        self, *command: str | Path, given: str = "", **variables: str
    ) -> subprocess.CompletedProcess[str]:
        environ = {**os.environ, "PYTHONDONTWRITEBYTECODE": "1", **variables}
        done = subprocess.run(
            command, cwd=self.folder, env=environ, input=given, capture_output=True, text=True, check=False
        )
        assert "Traceback" not in done.stderr, done.stderr
        return done

    def manage(self, *arguments: str, given: str = "", code: int = 0) -> str:
        done = self.run(
            sys.executable, "-m", "django", *arguments, given=given, DJANGO_SETTINGS_MODULE="settings"
        )
        assert done.returncode == code, done.stderr
        return done.stdout if code in (0, 4) else done.stderr

    def one(self, query: str) -> tuple[object, ...] | None:
        with self.site.database.connect() as conn:
            return conn.execute(query.encode()).fetchone()


@pytest.fixture
def project(new_site: NewSite, postgres: Stack, tmp_path: Path) -> Project:
    made = Project(new_site(postgres), tmp_path)
    (tmp_path / "outbox.yaml").write_text(json.dumps(made.site.document), "utf-8")
    (tmp_path / "billing.py").write_text(CONSUMER)
    made.configure({"DEFINITION": "outbox.yaml"})
    return made


@pytest.mark.core
def test_django_migrate_creates_the_outbox_table_after_it_is_added_to_the_settings(project: Project) -> None:
    tables = "SELECT to_regclass('outbox')::text, to_regclass('inbox')::text"
    project.configure({})
    project.manage("migrate")
    assert project.one(tables) == (None, "inbox")
    project.configure({"DEFINITION": "outbox.yaml"})
    assert "No migrations to apply" in project.manage("migrate")
    assert project.one(tables) == ("outbox", "inbox")


@pytest.mark.slow
@pytest.mark.parametrize("revision", previous_release.FORMATS.values())
def test_migrate_check_notices_the_tables_of_an_earlier_release(
    project: Project, tmp_path_factory: pytest.TempPathFactory, revision: str
) -> None:
    packages = previous_release.extract(tmp_path_factory.mktemp("previous"), revision)
    old = {"PYTHONPATH": os.pathsep.join(map(str, packages)), "DJANGO_SETTINGS_MODULE": "settings"}
    assert project.run(sys.executable, "-m", "django", "migrate", **old).returncode == 0

    project.manage("migrate", "--check", code=1)
    project.manage("migrate")
    project.manage("migrate", "--check")
    assert project.one("SELECT count(format) FROM inbox_group, inbox_position") == (0,)


@pytest.mark.slow
def test_the_documented_reverse_migration_does_not_recreate_dropped_tables(project: Project) -> None:
    ours = "SELECT count(*) FROM pg_tables WHERE tablename ~ '^(inbox|outbox)'"
    project.manage("migrate")
    assert (
        project.run(PROGRAM, "destroy", "--data", "--yes", "--skip=connect", "--skip=kafka").returncode == 0
    )
    with project.site.database.connect() as conn:
        conn.execute(pages.code("how-to/change/uninstall", "sql")[0].encode())

    project.manage("migrate", "contenttypes", "0001")
    assert project.one(ours) == (0,)
    backwards = pages.code("how-to/change/uninstall", "sh")[-1].removeprefix("python manage.py ")
    for _ in range(2):  # the second time, its plan is empty
        project.manage(*backwards.split())
        assert project.one(ours) == (0,)


def test_django_creates_the_outbox_and_inbox_tables_even_with_migrations_turned_off(project: Project) -> None:
    with (project.folder / "settings.py").open("a") as settings:
        settings.write("MIGRATION_MODULES = {'outbox_pipeline': None}\n")
    project.manage("migrate", "--run-syncdb")
    assert project.one("SELECT count(*) FROM outbox, inbox") == (0,)


@pytest.mark.slow
def test_django_flush_empties_outbox_and_inbox_only_in_a_test_database(project: Project) -> None:
    counts = "SELECT (SELECT count(*) FROM outbox), (SELECT count(*) FROM inbox)"
    project.configure({"DEFINITION": "outbox.yaml"}, TEST={"NAME": "another"})
    with project.site.database.connect() as conn:
        conn.execute(project.manage("sqlmigrate", "outbox_pipeline", "0001").encode())
        conn.execute(ROWS)
    project.manage("migrate")
    project.manage("migrate", "--database", "other")
    project.manage("migrate", "outbox_pipeline", "zero")
    project.manage("flush", "--no-input")
    assert project.one(counts) == (1, 1)
    project.configure({"DEFINITION": "outbox.yaml"}, TEST={"NAME": project.site.database.name})
    project.manage("migrate")
    assert project.one(counts) == (1, 1)
    project.manage("flush", "--no-input")
    assert project.one(counts) == (0, 0)


def test_django_system_checks_report_each_configuration_mistake(project: Project) -> None:
    mistakes: list[tuple[object, str]] = [
        (None, "E001 settings.OUTBOX: is missing or not a dict"),
        ({"CONSUMER": []}, "E001 settings.OUTBOX: unknown key 'CONSUMER'; did you mean"),
        ({"CONSUMERS": "billing:app"}, "E001 settings.OUTBOX: CONSUMERS cannot be 'billing:app'"),
        ({"DATABASE": "main"}, "E001 settings.OUTBOX: DATABASES has no alias 'main'"),
        ({"DATABASE": "dummy"}, "E002 DATABASES['dummy']: outbox and inbox need PostgreSQL, not unknown"),
        ({"DEFINITION": "absent.yaml"}, "E003 absent.yaml: no such file"),
        (
            {"CONSUMERS": ["billing:ap"]},
            "E004 module billing has no ap; the applications in it are billing:app",
        ),
        ({"CONSUMERS": ["billing:app"]}, "W001 psycopg2 is installed, but Django now uses psycopg 3"),
    ]
    given = json.dumps([setting for setting, _ in mistakes])
    answers = project.manage("shell", "-v0", "-c", CHECKED, given=given).splitlines()
    for (_, expected), answer in zip(mistakes, answers, strict=True):
        assert json.loads(answer)[0].startswith(f"outbox_pipeline.{expected}")


def test_manage_py_consume_fails_with_a_hint_when_no_consumer_is_configured(project: Project) -> None:
    assert "lists no consumer; specify the consumer to run" in project.manage("consume", code=2)


def test_outboxctl_loads_a_consumer_module_that_imports_django_models(project: Project) -> None:
    without = project.run(PROGRAM, "consume", "billing:ap")
    assert "needs Django's settings; set DJANGO_SETTINGS_MODULE" in without.stderr
    loaded = project.run(PROGRAM, "consume", "billing:ap", DJANGO_SETTINGS_MODULE="settings")
    assert "the applications in it are billing:app" in loaded.stderr


@pytest.mark.slow
def test_outboxctl_run_through_django_uses_the_database_and_tables_of_the_project(
    project: Project,
) -> None:
    (project.folder / "outbox.yaml").rename(project.folder / "pipeline.yaml")
    project.configure({"DEFINITION": "pipeline.yaml", "INBOX": "seen"})
    project.manage("migrate")
    assert project.manage("outboxctl", "dead-letters", "list", "--json") == "[]\n"
    assert project.manage("outboxctl", "--json", "dead-letters", "list") == "[]\n"
    project.manage("outboxctl", "inbox", "status")
    assert "inbox_dead" in project.manage("outboxctl", "dead-letters", "list", "--table", "inbox", code=1)
    assert "run outboxctl itself" in project.manage("outboxctl", "status", "-f", ".", code=2)
    project.configure({"DEFINITION": "pipeline.yaml"}, NAME="postgres")
    assert "the project's database is postgres" in project.manage("outboxctl", "relay", code=2)


def test_inbox_status_suggests_a_rewind_command_with_the_django_consumer_path(project: Project) -> None:
    project.manage("migrate")
    project.one(SKIPPED_TYPES)
    (project.folder / "shop.py").write_text(TWO_CONSUMERS)
    project.configure({"CONSUMERS": ["absent:app", "shop:elsewhere", "shop:mail"]})

    findings = json.loads(project.manage("outboxctl", "--json", "inbox", "status", code=4))["findings"]
    mail, stock = sorted(findings, key=lambda finding: finding["cause"])
    assert "rewind shop:mail --to" in str(mail)
    assert "${APP:" in str(stock)


@pytest.mark.slow
def test_consumers_listed_together_in_django_settings_are_not_mistaken_for_a_rename(
    project: Project, bench: Bench
) -> None:
    for module, name, event_type in LISTED_CONSUMERS:
        values = {"kafka": bench.server.kafka, "topic": bench.topic, "dsn": bench.dsn}
        code = LISTED_CONSUMER.format(name=name, event_type=event_type, **values)
        (project.folder / f"{module}.py").write_text(code)
    bench.send_many(1)
    project.manage("consume", "billing:app")

    for listed in (["mail:app"], ["billing_without_its_handler:app", "mail:app"]):  # a renaming, a split
        project.configure({"CONSUMERS": listed})
        assert "inbox rename mail:app --from billing" in project.manage("consume", "mail:app", code=7)

    project.configure({"CONSUMERS": ["billing:app", "mail:app"]})
    project.manage("consume", "mail:app")
    assert bench.query("SELECT consumer FROM inbox ORDER BY 1") == [("billing",), ("mail",)]


def test_dumpdata_and_makemigrations_ignore_the_outbox_tables(project: Project) -> None:
    commands = (
        "from django.core.management import call_command;"
        "call_command('dumpdata', 'outbox_pipeline', '--all');"
        "call_command('makemigrations', '--check', '--dry-run', '-v0')"
    )
    assert project.manage("shell", "-v0", "-c", commands).strip() == "[]"


@pytest.mark.slow
def test_the_command_suggested_by_a_manage_py_error_runs_in_the_django_project(project: Project) -> None:
    project.configure({"INBOX": "seen"})
    refusal = project.manage("outboxctl", "-f", "outbox.yaml", "inbox", "status", code=1)
    python, *arguments = shlex.split(refusal.partition("; run ")[2])
    assert python == "python"
    assert project.run(sys.executable, *arguments).returncode == 0
    project.manage("outboxctl", "inbox", "status")
