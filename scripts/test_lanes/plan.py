"""Which tests run in which lane, and in which order the lanes start."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import PurePosixPath

from test_lanes.lanes import Lane

DEFAULT = "test"

# Tests spend most of their time waiting for servers, so they run in parallel lanes, each with its own stack.
# The longest lanes start first, and the short ones keep the cores busy until the end. Within a lane, tests
# that restart Kafka come early, while it has few topics to load. Paths are relative to tests/.
PATHS = {
    "test-acceptance": (
        "acceptance/test_random_kills.py",
        "acceptance/test_readme.py",
        "acceptance/test_tutorial.py",
        "scenarios/test_stuck_groups.py",
        "scenarios/test_restarts.py",
        "acceptance/test_demo.py",  # last, because it leaves its pipeline running
    ),
    "test-arrival": ("scenarios/test_verdicts_arrival.py", "scenarios/test_verdicts_relay.py"),
    "test-verdicts": (
        "scenarios/test_verdicts_pipeline.py",
        "scenarios/test_verdicts_large_transaction.py",
        "integration/watch/test_kafka.py",
    ),
    "test-operations": ("integration/operations",),
    "test-connect": ("scenarios/test_task_failures.py", "integration/connect"),
    "test-consumer": ("acceptance/test_consumer_storm.py", "integration/consumer"),
    "test-adopt": ("scenarios/test_random_faults.py", "integration/adopt", "conformance"),
    DEFAULT: (".",),
    "test-relay": ("integration/webhooks", "integration/relay", "fuzz"),
    "test-holders": ("scenarios/test_verdicts_holders.py", "scenarios/test_verdicts_standby.py"),
    "test-postgres": (
        "scenarios/test_verdicts_postgres.py",
        "integration/provision/test_postgres.py",
        "integration/provision/test_refusals.py",
        "integration/provision/test_server_settings.py",
    ),
    "test-stack": ("integration/stack",),
    "test-durable": ("integration/durable",),
    "test-rabbitmq": ("integration/rabbitmq",),
    "test-security": ("integration/secured",),
    "test-watch": ("integration/watch/test_command.py", "integration/watch/test_hang_ups.py"),
    "test-crashes": ("integration/connect/test_crash_losses.py",),
    "test-unit": ("unit",),
    "test-architecture": ("architecture", "acceptance/test_site.py", "integration/outbox"),
}


def planned() -> list[Lane]:
    """Return the lanes in starting order. A lane skips those parts of its folders that another lane names."""
    by_lane = {name: [PurePosixPath("tests", path) for path in own] for name, own in PATHS.items()}
    named = [path for own in by_lane.values() for path in own]
    return [Lane(name, _arguments(own, named)) for name, own in by_lane.items()]


def _arguments(own: Sequence[PurePosixPath], named: Sequence[PurePosixPath]) -> tuple[str, ...]:
    below = [path for path in named if any(folder in path.parents for folder in own)]
    return (*map(str, own), *(f"--ignore={path}" for path in below))
