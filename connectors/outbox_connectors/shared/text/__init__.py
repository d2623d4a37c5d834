"""Text helpers: escaping, secret masking, duration and size parsing, and spelling suggestions."""
