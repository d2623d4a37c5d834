"""Calling handlers: their registration, database connection, retries and tracing."""
