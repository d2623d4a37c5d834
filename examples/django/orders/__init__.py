"""A shop that takes orders and writes exactly one invoice for each."""
