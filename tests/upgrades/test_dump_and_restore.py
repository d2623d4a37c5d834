"""An application's own backup can be restored over our default tables, as django-dbbackup does it.

The stack has no pg_dump, so this test uses the programs that are downloaded for pg_upgrade.
"""

from __future__ import annotations

import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path

import psycopg
import pytest

from fixtures.provision import NewSite
from fixtures.stack import Database, Stack
from outbox_consumers import claim, inbox_script
from outbox_consumers.inbox import retention
from outbox_pipeline import outbox, provision
from outbox_pipeline.frameworks import ddl
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.relay import relay_objects
from upgrades.pg_upgrade import TARGET, programs


def write_and_claim(database: Database) -> object:
    with database.connect() as conn, conn.transaction():
        event_id = outbox.add(conn, {}, aggregate_type="order", aggregate_id=1, event_type="OrderPlaced")
        claim(conn, "billing", event_id)
    return event_id


@pytest.mark.parametrize("publisher", ["connector", "relay"])
def test_an_old_dump_can_be_restored_over_existing_outbox_and_inbox_tables(
    new_site: NewSite, broker: Stack, tmp_path: Path, publisher: str
) -> None:
    site = new_site(broker)

    def run(program: str, *arguments: str | Path) -> None:
        command = [programs(TARGET) / program, "--dbname", site.database.name, *arguments]
        subprocess.run(command, env=broker.environ, check=True)

    with site.database.connect() as conn:
        conn.execute(ddl.outbox_script(site.definition).encode())
        conn.execute(inbox_script(webhooks=True).encode())
    with site.admin() as conn:
        if publisher == "connector":
            provision.apply_postgres(Pipeline(conn, site.definition))
        else:
            options = relay_objects.SetUpOptions(stripes=1)
            relay_objects.init(conn, site.definition, options, on_progress=print)

    dumped_id = write_and_claim(site.database)
    run("pg_dump", "--format=custom", "--file", tmp_path / "dump")

    with site.database.connect() as conn:
        later = datetime.now(UTC) + timedelta(days=20)
        todo = retention.plan(
            retention.read_partitions(conn, "inbox"), later, timedelta(days=15), ["billing"]
        )
        retention.maintain(conn, "inbox", todo)
    write_and_claim(site.database)

    run("pg_restore", "--clean", "--if-exists", "--single-transaction", tmp_path / "dump")
    with site.database.connect() as conn:
        assert conn.execute("SELECT id FROM outbox").fetchall() == [(dumped_id,)]
        assert conn.execute("SELECT event_id FROM inbox").fetchall() == [(dumped_id,)]
        with pytest.raises(psycopg.errors.RaiseException, match="the rows of an outbox are kept"):
            conn.execute("DELETE FROM outbox")
