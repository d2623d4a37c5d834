"""Commands for chosen events: `send`, `trace` and `replay`."""
