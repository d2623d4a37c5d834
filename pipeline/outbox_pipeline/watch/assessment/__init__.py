"""Apply the rules to the facts, and choose the verdict of a sample, of a period and of all shards."""
