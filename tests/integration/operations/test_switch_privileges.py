"""`switch --to cdc` stops a relay that has another role, or prints the grant that it needs for that."""

from __future__ import annotations

import re
from collections.abc import Callable

import pytest
from psycopg import sql
from psycopg.conninfo import make_conninfo

from fixtures.stack import Stack
from outbox_connectors.errors import ExitCode
from support import secured_page
from support.harness import PASSWORD, Pipeline
from support.waiting import PATIENCE_SECONDS, until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_apply")]


@pytest.mark.parametrize("has_grant", [True, False], ids=["as in the guide", "without the membership"])
def test_switch_to_cdc_stops_a_relay_of_another_role_or_prints_the_missing_grant(
    own_pipeline: Pipeline, own_roles: Callable[[Stack, str], None], has_grant: bool
) -> None:
    database, name = own_pipeline.site.database, own_pipeline.site.definition.pipeline

    def execute(statements: str) -> None:
        ours = statements.replace("shop_", f"{name}_").replace("DATABASE shop", f"DATABASE {database.name}")
        with database.connect() as conn:
            conn.execute(ours.encode())

    def acting_as(role: str) -> Pipeline:
        own_roles(database.server, role)
        execute(sql.SQL("ALTER ROLE {} PASSWORD {}").format(sql.Identifier(role), PASSWORD).as_string())
        login = make_conninfo(database.conninfo, user=role, password=PASSWORD)
        return own_pipeline.changed(postgres={"admin": login})

    execute(re.sub(r".*(billing|watch).*\n", "", secured_page.block("Roles", "sql")))
    owner, relay = acting_as(f"{name}_owner"), acting_as(f"{name}_relay")
    own_roles(database.server, f"{name}_prune")
    assert owner.run("relay", "--init", "--stripes", "1").code == ExitCode.OK
    execute(re.sub(r".*heartbeat.*\n", "", secured_page.block("Grants", "sql")))
    owner.run("send", "order", "1", "Placed", "{}")

    with relay.start("relay") as running:
        try:
            until(lambda: own_pipeline.sql("TABLE outbox_history"), "the relay's first event")
            if not has_grant:
                execute("REVOKE shop_relay FROM shop_owner")
                wider = owner.changed(kafka={"defaults": {"partitions": 3}})
                assert wider.run("apply", "--add-partitions").code == ExitCode.REFUSED
                assert owner.run("apply", "--add-partitions").code == ExitCode.OK, "nothing is to be added"
                assert owner.run("switch", "--to", "cdc", "--dry-run").code == ExitCode.REFUSED

                refused = owner.run("switch", "--to", "cdc")
                assert refused.code == ExitCode.REFUSED
                assert not own_pipeline.sql("SELECT 1 FROM pg_replication_slots WHERE slot_name = {slot}")
                execute(refused.err[refused.err.index("GRANT") :])

            done = owner.run("switch", "--to", "cdc")
            assert (done.code, "outboxctl watch" in done.out) == (ExitCode.OK, True), done.err
            assert running.wait(PATIENCE_SECONDS) == ExitCode.REFUSED
        finally:
            running.kill()
