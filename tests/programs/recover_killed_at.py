"""A recovery that kills itself (SIGKILL) after a given step: `FILE POINT`."""

from __future__ import annotations

import os
import signal
import sys
from typing import Any, Final

from outbox_pipeline import cli
from outbox_pipeline.auditing import audit
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.events import replay
from outbox_pipeline.switching import cutover
from programs.switch_killed_at import after_call

# In this order, each run comes further than the one before it.
POINTS: Final[dict[str, tuple[Any, str]]] = {
    "connector stopped": (ConnectClient, "set_offset"),
    "slot advanced": (cutover, "advance_slots"),
    "lost events published": (replay, "replay"),
    "connector resumed": (ConnectClient, "resume"),
    "all rows compared": (audit, "audit"),
    "hidden events published": (replay, "replay"),
}

if __name__ == "__main__":
    file, point = sys.argv[1:]
    with after_call(*POINTS[point], 1, lambda: os.kill(os.getpid(), signal.SIGKILL)):
        cli.main(["-f", file, "recover"])
