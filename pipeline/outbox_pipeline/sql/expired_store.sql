-- Store what has expired unread in one partition, unless another session has changed the row since it was read.
INSERT INTO {expired} AS known (consumer_group, topic, partition, committed, accounted, records, until)
VALUES (%(group)s, %(topic)s, %(partition)s, %(committed)s, %(accounted)s, %(records)s, %(until)s)
ON CONFLICT (consumer_group, topic, partition) DO UPDATE
SET committed = excluded.committed, accounted = excluded.accounted, records = excluded.records, until = excluded.until
WHERE known.accounted = %(old_accounted)s AND known.records = %(old_records)s
