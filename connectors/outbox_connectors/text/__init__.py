"""Text that people read and write: escaping, masking of secrets, durations and sizes, suggestions."""
