"""Process supervision, health checks, metrics and log formatting for consumer applications."""
