"""A pipeline's own stored state: its database identity, its publisher, its gaps, and local files."""
