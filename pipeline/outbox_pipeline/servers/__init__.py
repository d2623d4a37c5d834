"""Access to the servers: `postgres`, `kafka`, and the `state` that a pipeline stores about itself."""

from collections.abc import Callable

import psycopg
from psycopg.rows import TupleRow

Connection = psycopg.Connection[TupleRow]
OnProgress = Callable[[str], None]  # reports a line of progress
