-- Count the dead letters.
SELECT count(*) FROM {dead_letter}
