"""A switch that ends at a given step of its work: `FILE PUBLISHER POINT` kills itself there (SIGKILL).

`interrupt` does the same to a switch in this process with the function that it is given.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any, Final
from unittest import mock

from outbox_connectors.definition_file.loading import load
from outbox_pipeline import provision
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.destinations.kafka.producers import KafkaProducer
from outbox_pipeline.live_pipeline import open_pipeline
from outbox_pipeline.servers.state import publisher
from outbox_pipeline.servers.state.publisher import Publisher
from outbox_pipeline.switching import switch

# A point is behind a call of the switch: what it is called on, its name, and which call of it.
POINTS: Final[dict[str, dict[str, tuple[Any, str, int]]]] = {
    "relay": {
        "first sweep": (switch, "_archive_published", 1),
        "connector stopped": (ConnectClient, "stop", 1),
        "offset forgotten": (switch, "detach", 1),
        "second sweep": (switch, "_archive_published", 2),
        "slot dropped": (switch, "_drop_slot", 1),
        "publisher written": (publisher, "write", 1),
    },
    "cdc": {
        "slot made": (provision, "apply_postgres", 1),
        "fence set": (switch, "_set_cutover", 1),
        "a batch sent": (KafkaProducer, "send", 1),
        "rows carried": (switch, "_relay_remaining", 1),
        "offset forgotten": (ConnectClient, "reset_offsets", 1),
        "connector resumed": (ConnectClient, "resume", 1),
        "connector proven": (switch, "_start_connector", 1),
    },
}


def interrupt(to: str, point: str, act: Callable[[], None]) -> AbstractContextManager[None]:
    """Call `act` behind a step of the switches in this block."""
    return after_call(*POINTS[to][point], act)


@contextmanager
def after_call(target: Any, name: str, number: int, act: Callable[[], None]) -> Iterator[None]:
    """Call `act` after a function has been called so many times in this block."""
    done = getattr(target, name)
    calls = 0

    def step(*args: Any, **kwargs: Any) -> Any:
        nonlocal calls
        answer = done(*args, **kwargs)
        calls += 1
        if calls == number:
            act()
        return answer

    with mock.patch.object(target, name, step):
        yield


def main() -> None:
    """Switch, and die at the point."""
    path, to, point = Path(sys.argv[1]), sys.argv[2], sys.argv[3]
    definition = load(path, os.environ)
    move = switch.move_to_relay if Publisher(to) is Publisher.RELAY else switch.move_to_cdc
    with (
        open_pipeline(definition, "outboxctl switch", print) as pipeline,
        interrupt(to, point, lambda: os.kill(os.getpid(), signal.SIGKILL)),
    ):
        move(pipeline)


if __name__ == "__main__":
    main()
