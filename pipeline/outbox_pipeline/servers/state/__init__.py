"""What a pipeline stores about itself: its database, its publisher, its gaps, and files on this machine."""
