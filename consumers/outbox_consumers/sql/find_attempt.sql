-- Find out whether an attempt of this event was counted and has not ended.
SELECT FROM {attempt} WHERE event_id = %(event_id)s AND consumer = %(consumer)s
