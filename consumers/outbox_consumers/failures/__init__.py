"""Handling of failed events: retries, parking, dead letters and redrives."""
