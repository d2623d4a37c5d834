"""Forecast when a slot will be invalidated, the disk will be full or a backlog will be cleared.

This package performs no I/O.
"""
