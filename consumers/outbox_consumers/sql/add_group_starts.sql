-- Record where a consumer group begins in further topics, and return all its starts. The first record of a topic stays.
INSERT INTO {group} AS known VALUES (%(consumer)s, %(cluster)s, %(group)s, %(starts)s)
ON CONFLICT (consumer, cluster_id, group_id) DO UPDATE SET starts = EXCLUDED.starts || known.starts
RETURNING starts
