"""Decoding tells a slot that is older than its publication from a publication that was only changed."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from fixtures.stack import Database, Stack
from outbox_connectors.shared.text.masking import Secret
from outbox_pipeline.servers import postgres
from outbox_pipeline.servers.postgres import catalog, slots

INSERT = "INSERT INTO orders DEFAULT VALUES"
CREATE = "CREATE PUBLICATION p FOR TABLE orders"
HARMLESS = (
    "ALTER PUBLICATION p SET (publish = 'insert')",
    "ALTER PUBLICATION p OWNER TO pg_monitor",
    "ALTER PUBLICATION p ADD TABLE tags; COMMENT ON PUBLICATION p IS 'ours'",
    "CREATE PUBLICATION q FOR ALL TABLES; ALTER PUBLICATION p RENAME TO o; ALTER PUBLICATION q RENAME TO p",
    f"DROP PUBLICATION p; {CREATE}",
)


@pytest.mark.parametrize("major", [pytest.param(17, marks=pytest.mark.slow), 18])
def test_a_slot_older_than_its_publication_is_reported_only_if_rows_changed_in_between(
    postgres_server: Callable[[int], Stack],
    new_database: Callable[[Stack], Database],
    pipeline_name: str,
    major: int,
) -> None:
    database = new_database(postgres_server(major))
    with database.connect() as app, postgres.open_admin_session(Secret(database.conninfo), None) as conn:

        def is_late_after(*transactions: str) -> bool | None:
            for transaction in transactions:
                app.execute(transaction.encode())
            return slots.predates_publication(conn, catalog.read_slot(conn, pipeline_name), "p", 60)

        app.execute(f"CREATE TABLE orders (id serial PRIMARY KEY); CREATE TABLE tags (); {CREATE}")
        app.execute("SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", (pipeline_name,))
        for change in HARMLESS:
            assert is_late_after(INSERT, change, INSERT) is False, change
        assert is_late_after("DROP PUBLICATION p", CREATE, INSERT) is False
        assert is_late_after("DROP PUBLICATION p", INSERT, CREATE) is True

        conn.execute("SET ROLE pg_monitor")
        assert is_late_after() is None, "a role without REPLICATION cannot tell"
