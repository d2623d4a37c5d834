"""Fetch the current verdicts from a running `outboxctl watch --serve` that monitors several pipelines."""

from __future__ import annotations

import hashlib
import json
import time
from collections.abc import Callable
from http import HTTPStatus
from typing import Final

from outbox_connectors.definition import Definition
from outbox_pipeline.connect.transport import TimedSession, limited_content
from outbox_pipeline.errors import Unreachable
from outbox_pipeline.servers import time_limits
from outbox_pipeline.watch.output.overview import PipelineStatus

MAX_AGE_SECONDS: Final = 30.0
_MALFORMED: Final = (ValueError, TypeError, LookupError, AttributeError, OverflowError, RecursionError)


def fingerprint(definition: Definition) -> str:
    """Return a digest that identifies a pipeline by its database, slot, topics and consumer groups.

    It lets a command match its own definitions with the pipelines of a running watch. The digest leaves out
    secrets. It also leaves out the addresses that outboxctl connects to, which may differ between machines.
    """
    postgres = definition.postgres
    parts: list[object] = [definition.pipeline, postgres.database, str(definition.outbox.table)]
    if definition.has_kafka:
        parts += [postgres.connector.host, postgres.connector.port, definition.connect.connector]
        parts += [postgres.slot, postgres.publication, postgres.shards]
        parts += [definition.kafka.topic, sorted(definition.kafka.aggregates), definition.watch.groups]
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:16]


def fetch(url: str, clock: Callable[[], float] = time.time) -> dict[str, PipelineStatus]:
    """Fetch the pipeline statuses from the `outboxctl watch` process at `url`.

    The result is keyed by each pipeline's `fingerprint`. Statuses older than 30 seconds are omitted.

    Raises Unreachable if the request fails or the response is not in the expected format. The error
    never contains the URL, which may include a password.
    """
    try:
        with TimedSession() as session:
            address = f"{url.rstrip('/')}/status.json"
            response = session.get(address, timeout=time_limits.WATCH_ANSWER, stream=True)
            content = limited_content(response)
    except (OSError, ValueError) as error:
        raise Unreachable(f"the request failed ({type(error).__name__})") from error
    if response.status_code != HTTPStatus.OK:
        raise Unreachable(f"the server answered with HTTP {response.status_code}")
    try:
        found = [PipelineStatus.parse(one) for one in json.loads(content or b"")["pipelines"]]
    except _MALFORMED as error:
        raise Unreachable("the server is not an outboxctl watch for several pipelines") from error
    recent = (one for one in found if abs(clock() - one.at) <= MAX_AGE_SECONDS)
    return {str(key): one for one in recent if (key := one.content.get("fingerprint"))}
