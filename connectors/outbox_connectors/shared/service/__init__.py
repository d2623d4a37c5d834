"""Helpers for long-running processes: supervision, signal handling, retry backoff and HTTP endpoints."""
