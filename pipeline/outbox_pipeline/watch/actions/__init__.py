"""Background actions of `outboxctl watch`."""
