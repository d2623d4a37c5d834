-- Insert rows into the inbox again after their partition has changed. The times are JSON, which DateStyle does not affect.
INSERT INTO {inbox} (event_id, consumer, received_at)
SELECT id, consumer, received::timestamptz
FROM ROWS FROM (
    unnest(%(ids)s::uuid[]), unnest(%(consumers)s::text[]), json_array_elements_text(%(times)s::json)
) AS claims (id, consumer, received)
