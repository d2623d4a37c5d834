"""Shared by all tests; fixtures that need servers live in tests/fixtures."""

from __future__ import annotations

import os
import signal

from hypothesis import HealthCheck, settings

from local_stack import tuning
from support.run_length import LONG

collect_ignore = [] if LONG else ["upgrades"]  # scripts/soak runs them
pytest_plugins = [
    "fixtures.server_markers",
    "fixtures.signals",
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
    os.environ.setdefault(tuning.VARIABLE, "1")

# On a busy machine any example can be slow.
settings.register_profile("patient", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("patient")


def pytest_configure() -> None:
    """Heed SIGINT in the programs that tests start: a job in the background hands on that it is ignored."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
