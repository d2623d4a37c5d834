-- Read the lowest position in the outbox; NULL if it is empty.
SELECT min({position}) FROM {table}
