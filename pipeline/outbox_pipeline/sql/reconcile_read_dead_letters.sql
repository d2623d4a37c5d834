-- Read the positions of the dead letters.
SELECT array_agg(position) FROM {dead_letter}
