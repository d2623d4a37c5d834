"""The roles of docs/how-to/deploy/secure.md, for an application that owns and migrates its database."""

from __future__ import annotations

import re
from collections.abc import Callable

import pytest
from psycopg import sql
from psycopg.conninfo import make_conninfo

from fixtures.stack import Stack
from outbox_pipeline.frameworks.ddl import outbox_script
from support import secured_page as page
from support.chores import deliver, execute, follow, on_kafka, write
from support.harness import PASSWORD, Pipeline

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_apply")]


def test_the_documented_roles_work_when_the_application_owns_the_database(
    own_roles: Callable[[Stack, str], None], untouched: Pipeline
) -> None:
    site, name = untouched.site, untouched.site.definition.pipeline
    database = site.database

    def ours(statements: str) -> str:
        return statements.replace("DATABASE shop ", f"DATABASE {database.name} ").replace("shop_", f"{name}_")

    def acting_as(role: str) -> Pipeline:
        return untouched.changed(
            postgres={"admin": make_conninfo(database.conninfo, user=f"{name}_{role}", password=PASSWORD)},
            outbox={"owner": f"{name}_owner"},
            watch={"roles": [f"{name}_watch"]},
        )

    def migrate(table: str) -> None:
        with site.connect(site.writer) as conn:
            conn.execute(outbox_script(site.definition).encode())
            conn.execute(sql.SQL("CREATE TABLE {} ()").format(sql.Identifier(table)))

    execute(untouched, ours("ALTER DATABASE shop OWNER TO shop_app"))
    migrate("before")

    roles = re.sub(r".*billing.*\n", "", page.block("Roles", "sql"))
    instead = page.block("If the application owns its database", "sql")
    execute(untouched, ours(re.sub(r"ALTER DATABASE .*\n", instead, roles)))
    for role in (f"{name}_{role}" for role in ("owner", "watch", "relay", "prune")):
        own_roles(database.server, role)
        execute(
            untouched, sql.SQL("ALTER ROLE {} PASSWORD {}").format(sql.Identifier(role), PASSWORD).as_string()
        )

    owner = acting_as("owner")
    try:
        follow(owner, "outboxctl apply\noutboxctl relay --init --stripes 1")
        with site.connect(f"{name}_owner") as conn:
            conn.execute(ours(page.block("Grants", "sql")).encode())
        migrate("after")

        written = deliver(untouched)
        follow(acting_as("watch"), "outboxctl status --interval 0.2\noutboxctl audit")
        follow(owner, "outboxctl switch --to relay")
        written += write(untouched)
        follow(acting_as("relay"), "outboxctl relay --until-empty")
        assert sorted(on_kafka(untouched).elements()) == sorted(written)
    finally:
        owner.run("destroy", "--yes", "--data")
