"""Run several applications under one supervisor."""

from __future__ import annotations

import threading
from collections.abc import Sequence

from outbox_connectors.shared.service.health_port import Monitored
from outbox_consumers.application import Application
from outbox_consumers.consumer import STOP_SECONDS, Consumer
from outbox_consumers.errors import UsageError
from outbox_consumers.processes.fleet import (
    Address,
    Fleet,
    Role,
    can_fork,
    run_on_threads,
    warn_of_single_worker,
)


def run(applications: Sequence[Application], workers: int, listen: Address | None) -> None:
    """Run the applications until SIGTERM or SIGINT, each with `workers` processes.

    The ports from `listen` on are given out in the order of the applications. An error that would end the
    `run` of one application stops all of them, and is raised. Raises UsageError if two have the same name.
    """
    if len(applications) == 1:
        applications[0].run(workers, listen)
        return

    names = [app.name for app in applications]
    if repeated := [name for name in names if names.count(name) > 1]:
        raise UsageError(f"two applications are named {repeated[0]}", remedy="pass each only once")
    for app in applications:
        app._check()

    grace = max(STOP_SECONDS if isinstance(app, Consumer) else app._grace for app in applications)
    if can_fork():
        Fleet(_roles(applications, workers), grace, listen).run(threading.Event())
    else:
        warn_of_single_worker(workers)
        run_on_threads(applications, _monitored(applications), grace, listen)


def _roles(applications: Sequence[Application], workers: int) -> dict[str, Role]:
    return {
        place if isinstance(app, Consumer) else f"{app.name}/{place}": role
        for app in applications
        for place, role in app._prepare_fork(workers).items()
    }


def _monitored(applications: Sequence[Application]) -> list[Monitored]:
    return [
        part
        for app in applications
        for part in ([app._monitored()] if isinstance(app, Consumer) else app._monitored_parts())
    ]
