"""Decide whether a guessed address leads to the Kafka cluster that Kafka Connect writes to."""

from __future__ import annotations

import socket

from outbox_connectors.definition import Connect, Kafka
from outbox_connectors.errors import OutboxError
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.servers import time_limits
from outbox_pipeline.servers.kafka import open_administrator


def is_cluster_of(connect: Connect, kafka: Kafka) -> bool:
    """Return whether the single broker in `kafka` is reachable and belongs to Connect's cluster.

    An open port is not enough. The broker may belong to another cluster, where every event would appear to be
    missing. It may also advertise a name that only other containers can resolve.
    """
    host, _, port = kafka.client["bootstrap.servers"].rpartition(":")
    try:
        # librdkafka would retry a closed port until the time limit.
        socket.create_connection((host, int(port)), time_limits.SAMPLE_ANSWER).close()
        with ConnectClient(connect, timeout=time_limits.SAMPLE_ANSWER) as client:
            cluster_id = client.kafka_cluster_id()
        cluster = open_administrator(kafka).read_metadata(time_limits.SAMPLE_ANSWER)
    except (OutboxError, OSError, UnicodeError):
        return False

    return cluster_id is not None and cluster.cluster_id == cluster_id
