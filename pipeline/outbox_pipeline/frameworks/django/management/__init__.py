"""The Django app's management commands and their helpers."""
