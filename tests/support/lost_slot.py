"""Make PostgreSQL invalidate a slot."""

from __future__ import annotations

from fixtures.stack import Database
from support.waiting import until


def lose_slot(database: Database, name: str) -> None:
    """Write log until the slot is lost. The limit holds for this moment only: others use the server too."""
    with database.connect() as conn:
        conn.execute("CREATE TABLE ballast (text text)")

        def lost() -> bool:
            conn.execute(
                "INSERT INTO ballast SELECT repeat(md5(i::text), 60) FROM generate_series(1, 20000) AS i"
            )
            conn.execute("SELECT pg_switch_wal()")
            conn.execute("ALTER SYSTEM SET max_slot_wal_keep_size = '1MB'")
            conn.execute("SELECT pg_reload_conf()")
            try:
                until(lambda: conn.execute("SHOW max_slot_wal_keep_size").fetchone() == ("1MB",))
                conn.execute("CHECKPOINT")
            finally:
                conn.execute("ALTER SYSTEM RESET max_slot_wal_keep_size")
                conn.execute("SELECT pg_reload_conf()")
            row = conn.execute(
                "SELECT wal_status FROM pg_replication_slots WHERE slot_name = %s", (name,)
            ).fetchone()
            return row == ("lost",)

        until(lost, "the slot is lost")
