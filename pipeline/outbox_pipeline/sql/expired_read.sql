-- Read what has expired unread, for each group and partition.
SELECT consumer_group, topic, partition, committed, accounted, records, until FROM {expired}
