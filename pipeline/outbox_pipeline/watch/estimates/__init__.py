"""Forecast when a slot is invalidated, the disk fills up or a backlog is cleared. Performs no I/O."""
