"""Records of other outboxes: where their id, type, key and payload are, and how these are encoded."""
