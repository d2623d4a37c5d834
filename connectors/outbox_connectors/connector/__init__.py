"""Interpret a connector's configuration: captured tables, record format and drift from the definition."""
