"""The application whose inbox the part `growth` maintains. $PGDATABASE names the pipeline."""

from __future__ import annotations

import os
from typing import Any

from outbox_consumers import Consumer, Event

app = Consumer(
    "billing",
    kafka={"bootstrap.servers": os.environ["OUTBOX_KAFKA_BOOTSTRAP"]},
    topics=[f"{os.environ['PGDATABASE']}.order"],
)


@app.handler("OrderPlaced")
def placed(conn: Any, event: Event) -> None:
    """Do nothing: the consumer is never started."""
