"""Run `outboxctl` with a heartbeat sender that finds no memory, so that a thread of the watch fails."""

from __future__ import annotations

from unittest.mock import patch

from outbox_pipeline.__main__ import main
from outbox_pipeline.watch.actions import heartbeat_sender

with patch.object(heartbeat_sender, "run", side_effect=MemoryError("no memory for a heartbeat")):
    main()
