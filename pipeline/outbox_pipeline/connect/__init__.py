"""Manage connectors and their stored offsets through the Kafka Connect REST API.

This package also sends canaries.
"""

from outbox_pipeline.connect.client import ConnectClient

__all__ = ["ConnectClient"]
