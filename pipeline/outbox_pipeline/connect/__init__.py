"""Manage connectors and their stored offsets through the Kafka Connect REST API, and send canaries.

`transport` sends the HTTP requests, and `client` has a method for each endpoint. `source_login` chooses the
credentials for a connector's database. `source_database` and `source_server` verify which one a connector
reads, and `restart_guard` rejects a restart that could lose rows.
"""
