"""The role for `prune` in docs/how-to/deploy/secure.md does its work, and leads to no stronger role."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from psycopg import errors, sql
from psycopg.conninfo import make_conninfo

from fixtures.provision import NewSite
from fixtures.stack import Stack
from outbox_pipeline.frameworks.ddl import outbox_script
from support import secured_page as page
from support.chores import deliver, execute, follow, write
from support.harness import PASSWORD, Pipeline

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_apply")]

PARTITIONS = "SELECT relid::text FROM pg_partition_tree('outbox') WHERE isleaf ORDER BY 1"
OWNERS = (
    "SELECT DISTINCT relowner::regrole::text FROM pg_class JOIN pg_partition_tree('outbox') ON relid = oid"
)
OLD_PARTITION = (
    "CREATE TABLE outbox_20200101 PARTITION OF outbox FOR VALUES FROM ('2020-01-01Z') TO ('2020-01-02Z')"
)
OLD_EVENT = """INSERT INTO outbox
    (id, aggregate_type, aggregate_id, event_type, event_version, payload, occurred_at)
    VALUES (gen_random_uuid(), 'order', 'old', 'Placed', 1, '{}', '2020-01-01 12:00Z')"""


@dataclass(frozen=True, slots=True)
class Shop:
    """A pipeline with the page's roles, each under a name that starts with the pipeline's."""

    pipeline: Pipeline

    def ours(self, text: str) -> str:
        site = self.pipeline.site
        text = text.replace("DATABASE shop ", f"DATABASE {site.database.name} ")
        return text.replace("shop_", f"{site.definition.pipeline}_")

    def run(self, role: str, command: str) -> str:
        login = make_conninfo(self.pipeline.site.database.conninfo, user=self.ours(role), password=PASSWORD)
        return follow(self.pipeline.changed(postgres={"admin": login}), command)

    def execute(self, role: str, statements: str) -> None:
        with self.pipeline.site.connect(self.ours(role)) as conn:
            conn.execute(self.ours(statements).encode())

    def set_up(self, *, is_owned_by_application: bool, is_migrated: bool = False) -> None:
        roles = re.sub(r".*billing.*\n|REVOKE EXECUTE [^;]*;", "", page.block("Roles", "sql"))
        if is_owned_by_application:
            instead = page.block("If the application owns its database", "sql")
            roles = re.sub(r"ALTER DATABASE .*\n", f"ALTER DATABASE shop OWNER TO shop_app; {instead}", roles)
        password = sql.Literal(PASSWORD).as_string()
        execute(self.pipeline, self.ours(roles.replace(" LOGIN", f" LOGIN PASSWORD {password}")))
        if self.pipeline.sql("SELECT current_setting('server_version_num')::int < 160000") == [(True,)]:
            of_connector = sql.Literal(self.pipeline.site.document["postgres"]["connector"]["role_password"])
            create = self.ours("CREATE ROLE shop_cdc LOGIN REPLICATION PASSWORD ")
            execute(self.pipeline, create + of_connector.as_string())

        if is_migrated:
            self.execute("shop_app", outbox_script(self.pipeline.site.definition))
        self.run("shop_owner", "outboxctl apply\noutboxctl relay --init --stripes 1")
        self.execute("shop_owner", page.block("Grants", "sql"))


@pytest.fixture
def new_shop(
    own_roles: Callable[[Stack, str], None], new_site: NewSite, server: Stack, stack: Stack, tmp_path: Path
) -> Iterator[Callable[..., Shop]]:
    made: list[Pipeline] = []

    def create(*, owner: str, partition: str) -> Shop:
        site = new_site(
            server,
            stack.environ["OUTBOX_CDC_PASSWORD"],
            outbox={"partition": partition},
            kafka={"client": {"bootstrap.servers": stack.environ["OUTBOX_KAFKA_BOOTSTRAP"]}},
            connect={"url": stack.environ["OUTBOX_CONNECT_URL"]},
        )
        name = site.definition.pipeline
        for role in ("owner", "watch", "relay", "prune"):
            own_roles(server, f"{name}_{role}")
        made.append(Pipeline(site, tmp_path).changed(outbox={"owner": owner.replace("shop", name)}))
        return Shop(made[0])

    yield create
    made[0].run("destroy", "--yes", "--data")


@pytest.mark.parametrize(
    ("owner", "is_migrated"), [("shop_prune", False), ("shop_app", False), ("shop_app", True)]
)
def test_the_documented_prune_role_can_maintain_daily_partitions(
    new_shop: Callable[..., Shop], owner: str, is_migrated: bool
) -> None:
    shop = new_shop(owner="shop_owner" if owner == "shop_app" else owner, partition="daily")
    shop.set_up(is_owned_by_application=owner == "shop_app", is_migrated=is_migrated)
    coming = shop.pipeline.sql(PARTITIONS)
    shop.execute("shop_app" if is_migrated else "shop_owner", OLD_PARTITION)
    if not is_migrated:
        shop.execute("shop_owner", page.block("Daily partitions", "sql").replace("shop_prune", owner))
    execute(shop.pipeline, OLD_EVENT)
    deliver(shop.pipeline)

    for role in ("shop_prune", "shop_owner"):
        execute(shop.pipeline, f"DROP TABLE {coming[-2][0]}")
        shop.run(role, "outboxctl prune")
        assert shop.pipeline.sql(PARTITIONS) == coming
        assert shop.pipeline.sql(OWNERS) == [(shop.ours(owner),)]


def test_the_prune_role_works_for_connector_and_relay_and_cannot_escalate_privileges(
    new_shop: Callable[..., Shop],
) -> None:
    shop = new_shop(owner="shop_owner", partition="none")
    shop.set_up(is_owned_by_application=True)
    execute(shop.pipeline, OLD_EVENT)
    recent = deliver(shop.pipeline)
    shop.run("shop_prune", "outboxctl prune")
    assert shop.pipeline.sql("SELECT count(*) FROM outbox") == [(len(recent),)]

    shop.run("shop_owner", "outboxctl switch --to relay")
    write(shop.pipeline)
    shop.run("shop_relay", "outboxctl relay --until-empty")
    assert shop.pipeline.sql("UPDATE outbox_history SET relayed_at = '2020-01-01' RETURNING 1")
    shop.run("shop_prune", "outboxctl prune")
    assert shop.pipeline.sql("SELECT count(*) FROM outbox_history") == [(0,)]

    # A trigger of the application could run any of these.
    for attack in (
        "CREATE ROLE shop_made",
        "SET ROLE shop_owner",
        "SET ROLE shop_cdc",
        "GRANT shop_cdc TO shop_app",
        "GRANT shop_owner TO shop_app",
        "SELECT pg_create_physical_replication_slot('shop_made', false, true)",
    ):
        with pytest.raises(errors.InsufficientPrivilege):
            shop.execute("shop_prune", attack)
