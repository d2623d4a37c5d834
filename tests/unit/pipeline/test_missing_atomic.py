"""A TestCase of Django warns of exactly the calls that are refused without its transaction."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from support import pages

SETTINGS = """
from outbox_pipeline.testing import MemoryOutbox

SQLITE = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
DATABASES = {"default": {**SQLITE}, "other": {**SQLITE}}
MemoryOutbox().start()
"""
TESTS = """
import warnings

from django.db import connection, connections, transaction
from django.test import TestCase, TransactionTestCase
from outbox_pipeline import outbox
from outbox_pipeline.testing import MissingAtomicWarning

ORDER = {"aggregate_type": "order", "aggregate_id": 42, "event_type": "OrderPlaced"}

def add(conn=connection, **options):
    return outbox.add(conn, {}, **ORDER, **options)

class Calls:
    databases = "__all__"

    def test_mistakes(self):
        self.assertRaisesRegex(self.refusal, "atomic", add)
        self.assertRaises(self.refusal, outbox.add_many, connection, [outbox.event({}, **ORDER)])
        with transaction.atomic():
            self.assertRaises(self.refusal, add, connections["other"])

    def test_correct_calls(self):
        add(allow_autocommit=True)
        for options in ({}, {"savepoint": False}, {"durable": True}):
            with transaction.atomic(**options), self.assertNumQueries(0):
                add()
                self.assertFalse(transaction.get_rollback())

class AsInProduction(Calls, TransactionTestCase):
    refusal = outbox.UsageError

class InTestCase(Calls, TestCase):
    refusal = MissingAtomicWarning

    def test_by_default_the_call_succeeds_and_its_line_is_named(self):
        with warnings.catch_warnings(record=True) as given, self.assertNumQueries(0):
            warnings.resetwarnings()
            self.assertIsNotNone(add())
        self.assertEqual([(one.category, one.filename) for one in given], [(self.refusal, __file__)])
        self.assertFalse(transaction.get_rollback())
"""


@pytest.mark.parametrize("runner", ["django test", "pytest"])
def test_testing_guide_settings_turn_the_missing_atomic_warning_into_an_error(
    tmp_path: Path, runner: str
) -> None:
    section = pages.read("how-to/write/testing").split("## A missing `atomic()` in Django\n")[1]
    for_pytest, for_django = (block.text for block in pages.blocks(section)[:2])
    if runner == "pytest":
        files = {"settings.py": SETTINGS, "pytest.ini": for_pytest}
    else:
        files = {"settings.py": SETTINGS + for_django}
    for name, text in (files | {"test_shop.py": TESTS}).items():
        (tmp_path / name).write_text(text, "utf-8")

    environ = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST")}
    environ["DJANGO_SETTINGS_MODULE"] = "settings"
    command = [sys.executable, "-m", *runner.split()]
    done = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True)

    assert done.returncode == 0, done.stdout + done.stderr
    assert "5 passed" in done.stdout or "Ran 5 tests" in done.stderr
