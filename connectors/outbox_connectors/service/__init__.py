"""What long-running processes share: supervision, signals, pauses between attempts, HTTP ports."""
