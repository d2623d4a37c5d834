"""Manage connectors and their stored offsets through the Kafka Connect REST API, and send canaries."""
