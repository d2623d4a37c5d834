"""A reshard that kills itself (SIGKILL) after a given step: `FILE SHARDS POINT`."""

from __future__ import annotations

import os
import signal
import sys
from typing import Any, Final

from outbox_pipeline import cli, reshard
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.provision import destroy, pipeline
from outbox_pipeline.switching import cutover
from programs.switch_killed_at import after_call

# In the order in which a reshard first calls them.
POINTS: Final[dict[str, tuple[Any, str]]] = {
    "publication not committed": (reshard, "_store_phase"),
    "a slot created": (pipeline, "_make_slot"),
    "table in both publications": (cutover, "advance_slots"),
    "writers blocked": (reshard, "_hold_writers"),
    "cut over": (reshard, "cut_over"),
    "a connector stopped": (ConnectClient, "stop"),
    "a shard drained": (reshard, "_drain"),
    "an offset removed": (ConnectClient, "reset_offsets"),
    "a connector deleted": (ConnectClient, "delete"),
    "a slot dropped": (destroy, "_remove_slot"),
    "a publication dropped": (destroy, "_remove_publication"),
    "a connector started": (ConnectClient, "put_config"),
}

if __name__ == "__main__":
    file, shards, point = sys.argv[1:]
    with after_call(*POINTS[point], 1, lambda: os.kill(os.getpid(), signal.SIGKILL)):
        cli.main(["-f", file, "reshard", shards])
