"""Access to PostgreSQL (`postgres`), Kafka (`kafka`), and a pipeline's own stored state (`state`).

`time_limits` defines the timeouts of all commands. In `postgres`, `catalog` models slots, publications and
open transactions, `positions` checks a slot against a stored offset, `trust` decides which tables are safe to
use, and `auxiliary_tables` lists our tables. `state.origin` detects a copy of the database, and `state.scope`
limits which losses a printed `write-off` command can accept.
"""

from collections.abc import Callable

import psycopg
from psycopg.rows import TupleRow

Connection = psycopg.Connection[TupleRow]
OnProgress = Callable[[str], None]  # reports a line of progress
