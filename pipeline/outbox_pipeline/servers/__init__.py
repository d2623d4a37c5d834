"""Access to PostgreSQL and Kafka: sessions, slots, topics, WAL positions, rights, trust, and plans."""

from collections.abc import Callable

import psycopg
from psycopg.rows import TupleRow

Connection = psycopg.Connection[TupleRow]
Say = Callable[[str], None]  # reports a line of progress
