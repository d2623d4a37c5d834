-- Read where a consumer group began. A new group has no row.
SELECT starts FROM {group} WHERE consumer = %(consumer)s AND cluster_id = %(cluster)s AND group_id = %(group)s
