"""Access to PostgreSQL and Kafka: sessions, slots, topics, WAL positions, rights, trust, and plans."""

import psycopg
from psycopg.rows import TupleRow

Connection = psycopg.Connection[TupleRow]
