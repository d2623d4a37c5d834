"""Access to PostgreSQL (`postgres`), Kafka (`kafka`), and a pipeline's own stored state (`state`).

`time_limits` defines the timeouts of all commands. `postgres.catalog` models slots, publications and open
transactions. `postgres.positions` checks a slot against a stored offset. `postgres.trust` decides which
tables are safe to use. `state.origin` detects a copy of the database.
"""

import psycopg
from psycopg.rows import TupleRow

Connection = psycopg.Connection[TupleRow]
