"""Output formats of the watch: terminal, JSON, HTTP, metrics, notifications and alert rules."""
