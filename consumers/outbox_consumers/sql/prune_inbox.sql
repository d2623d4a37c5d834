-- Delete a bounded number of a consumer's old rows from a partition; run it again until it deletes none.
-- Returns their number, and the newest UUIDv7 among them. An id with a time in the future is not considered.
WITH pruned AS (
    DELETE FROM {partition}
    WHERE ctid = ANY(ARRAY(
        SELECT ctid FROM {partition} WHERE consumer = %(consumer)s AND received_at < %(before)s LIMIT 100000
    ))
    RETURNING event_id
)
SELECT
    (SELECT count(*) FROM pruned),
    (
        SELECT event_id FROM pruned
        WHERE event_id < %(first)s AND get_byte(uuid_send(event_id), 6) >> 4 = 7
        ORDER BY event_id DESC LIMIT 1
    )
