-- Drop the partition of one day. Briefly locks the inbox. The role must own the inbox.
DROP TABLE {partition}
