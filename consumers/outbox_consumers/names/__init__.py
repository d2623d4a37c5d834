"""What a consumer's name stands for: its groups and handlers, and whether new code may start under it."""
