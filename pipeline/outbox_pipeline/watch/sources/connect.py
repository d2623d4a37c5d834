"""Sample Kafka Connect: the connector, its tasks, and the position it has stored."""

from __future__ import annotations

from outbox_connectors.definition import Connect
from outbox_connectors.shared.text.masking import shown
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.servers import time_limits
from outbox_pipeline.watch.sources.sample import ConnectSample, TaskSample


class ConnectSource:
    """Samples a connector through the Kafka Connect REST API. Not thread-safe."""

    def __init__(self, connect: Connect) -> None:
        self._client = ConnectClient(
            connect, timeout=time_limits.SAMPLE_ANSWER, patience=time_limits.SAMPLE_REBALANCE
        )
        self._name = connect.connector

    def look(self) -> ConnectSample:
        """Read the connector's status, stored offset and configuration. Raises Unreachable or Failed."""
        status = self._client.status(self._name)
        if status is None:
            return ConnectSample(state=None)
        offset = self._client.offsets(self._name)
        config = self._client.config(self._name)
        return ConnectSample(
            state=status.state,
            worker=status.worker_id,
            tasks=tuple(
                TaskSample(task.id, task.state, task.trace_line, task.worker_id, task.exceptions)
                for task in status.tasks
            ),
            trace_line=status.trace_line,
            exceptions=status.exceptions,
            offset_lsn=offset.resume_at if offset else None,
            offset_type=offset.message_type if offset else None,
            offset_unreadable=offset is not None and offset.resume_at is None,
            config=None if config is None else {key: shown(key, text) for key, text in config.items()},
            incremental_snapshot=offset is not None and offset.incremental_snapshot,
        )

    def close(self) -> None:
        """Close the HTTP session."""
        self._client.close()
