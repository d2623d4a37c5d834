"""Shared by all tests; fixtures that need servers live in tests/fixtures."""

from __future__ import annotations

import gc
import os
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from local_stack import tuning
from support.environment import hermetic
from support.run_length import LONG

# Now, because modules read the environment when they are imported.
HOME = Path(tempfile.mkdtemp(prefix="outbox-test-home-"))
_environment = hermetic(os.environ, HOME)
os.environ.clear()
os.environ.update(_environment)
time.tzset()

collect_ignore = [] if LONG else ["upgrades"]  # scripts/soak runs them
if "OUTBOX_TEST_VERSIONS" not in os.environ:
    collect_ignore.append("scenarios/test_watch_only_versions.py")  # `make test-matrix` runs it
pytest_plugins = [
    "fixtures.server_markers",
    "fixtures.tiers",
    "fixtures.tools",
    "fixtures.hanging_tests",
    "fixtures.signals",
    "fixtures.exit_codes",
    "fixtures.stack",
    "fixtures.provision",
    "fixtures.consumer",
    "fixtures.durable",
    "fixtures.webhooks",
    "fixtures.connector",
    "fixtures.verdicts",
    "fixtures.pipeline_under_watch",
    "fixtures.relay",
    "fixtures.rabbitmq",
    "fixtures.existing_outbox",
    "fixtures.secured",
]

if not LONG:
    os.environ[tuning.VARIABLE] = "1"

# On a busy machine any example can be slow.
settings.register_profile("patient", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("patient")


def pytest_configure(config: pytest.Config) -> None:
    config.add_cleanup(lambda: shutil.rmtree(HOME, ignore_errors=True))
    # The programs that tests start must heed SIGINT; a job in the background hands on that it is ignored.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if hasattr(config, "workerinput"):
        # Linux shares the CPU between sessions (sched(7), autogroup), and each server has its own.
        # In a common session, all workers together would get as much as one PostgreSQL backend.
        os.setsid()
        tuning.prefer_throughput()


def pytest_collection() -> None:
    gc.disable()  # nearly everything that is imported and collected stays


def pytest_collection_finish() -> None:
    # Otherwise every full garbage collection scans all modules and all collected tests, which takes seconds.
    gc.collect()
    gc.freeze()
    gc.enable()


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.get_closest_marker("linux"):
        item.add_marker(pytest.mark.skipif(sys.platform != "linux", reason="needs Linux"))


@pytest.fixture
def collected_garbage() -> None:
    """For tests of deeply nested input. An earlier test's finalizer would fail if it ran on a full stack."""
    gc.collect()
