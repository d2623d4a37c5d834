-- Select the rows that the checkpoint has passed, except those that it still looks for.
({position} <= {last} AND NOT {position}::bigint <@ {kept}::int8multirange)
