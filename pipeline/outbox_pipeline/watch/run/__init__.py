"""Run the watch, either once or continuously until it is stopped."""
