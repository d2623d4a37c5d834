"""A relay's worker that kills itself (SIGKILL) at a given point of its work: `FILE POINT TIMES`.

Run as a program. The points are the steps between which a crash must lose nothing.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from threading import Event
from typing import Any
from unittest import mock

from outbox_connectors.definition_file.loading import load
from outbox_pipeline import relay
from outbox_pipeline.destinations.kafka.producers import KafkaProducer
from outbox_pipeline.relay import worker_session
from outbox_pipeline.relay.worker_session import RelaySession

POINTS = (
    "before read",
    "after read",
    "before produce",
    "after produce",
    "after confirmation",
    "before delete",
    "after delete",
    "in take-over",
)


def main() -> None:
    """Relay until the point is reached, or until stopped."""
    path, point, times = Path(sys.argv[1]), sys.argv[2], int(sys.argv[3])
    left = times

    def die(*_: Any) -> None:
        nonlocal left
        left -= 1
        if left == 0:
            os.kill(os.getpid(), signal.SIGKILL)

    arrange(point, die)
    settings = relay.RelaySettings(batch=200)
    mock.patch.object(worker_session, "IDLE_SESSION_MS", 4000).start()
    relay.run(load(path, os.environ), settings, on_progress=print, stop=Event())


def arrange(point: str, die: Callable[..., None]) -> None:
    """Call `die` whenever a worker comes to the point."""
    moment, _, step = point.partition(" ")
    owner, name = {
        "read": (RelaySession, "take_next_rows"),
        "produce": (KafkaProducer, "_start_request"),
        "confirmation": (KafkaProducer, "wait"),
        "delete": (RelaySession, "take_next_rows"),
        "take-over": (RelaySession, "take_over"),
    }[step]
    original = getattr(owner, name)

    def call(*args: Any, **kwargs: Any) -> Any:
        is_the_step = step != "delete" or kwargs["published"]
        if is_the_step and moment == "before":
            die()
        result = original(*args, **kwargs)
        if is_the_step and moment != "before":
            die()
        return result

    mock.patch.object(owner, name, call).start()


if __name__ == "__main__":
    main()
