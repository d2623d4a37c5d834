"""What a pipeline stores about itself: its database, publisher, shards and gaps, and local files."""
