"""pg_upgrade of a live pipeline, by the commands of its guide. Consumers keep running."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import LiteralString

import pytest

from fixtures.provision import NewSite
from fixtures.stack import Stack, run, running_stack
from outbox_connectors.definition import Definition
from outbox_connectors.errors import ExitCode
from outbox_pipeline.servers.postgres import catalog
from support import pages
from support.harness import Pipeline
from support.waiting import until
from upgrades.deployment import Deployment
from upgrades.pg_upgrade import TARGET, is_packaged, programs, upgrade, upgrade_by_dump

RESTRICT_MESSAGES: LiteralString = (
    "REVOKE EXECUTE ON FUNCTION pg_logical_emit_message(boolean, text, text) FROM PUBLIC"
)
DAYS_BEFORE, DROP_SLOT, RESTORE_RIGHTS, AFTER = pages.code("how-to/change/upgrade-postgresql", "sh")


@pytest.fixture
def old_server(stack: Stack, major: int) -> Iterator[Stack]:
    """A PostgreSQL of its own, with Kafka and Connect of the test stack."""
    name = f"test-upgrade{major}"
    run(name, "reset")
    run(name, "up", "--postgres", str(major), "postgres")
    own = {key: value for key, value in running_stack(name).environ.items() if key.startswith("PG")}
    yield Stack(name, {**stack.environ, **own})
    run(name, "reset")


@pytest.fixture
def shards() -> int:
    return 1


@pytest.fixture
def shop(old_server: Stack, new_site: NewSite, shards: int, tmp_path: Path) -> Iterator[Deployment]:
    site = new_site(old_server, old_server.environ["OUTBOX_CDC_PASSWORD"], postgres={"shards": shards})
    pipeline = Pipeline(site, tmp_path)
    deployment = Deployment.of(pipeline)
    yield deployment.with_variables(PATH=f"{programs(TARGET)}:{deployment.environ['PATH']}")
    pipeline.run("destroy", "--yes", "--data")


def drop_slots(shop: Deployment) -> None:
    """Follow "Before" for each shard; if the guide's check finds rows in a slot, do as the guide says."""
    for shard in shop.pipeline.site.definition.shards:
        until(partial(try_to_drop_slot, shop, shard), "the slot is empty", pause_seconds=2)


def try_to_drop_slot(shop: Deployment, shard: Definition) -> bool:
    connector, slot = shard.connect.connector, shard.postgres.slot
    script = DROP_SLOT.replace("shop_outbox", slot)
    if shard.shard is not None:
        script = script.replace("stop", f"stop {connector}").replace("--dry-run", f"{connector} --dry-run")
    shop.shell(script, codes=(ExitCode.OK, ExitCode.REFUSED))
    with shop.pipeline.site.admin() as conn:
        if catalog.read_slot(conn, slot) is None:
            return True
    shop.shell(f"outboxctl connectors resume {connector}")
    return False


def finish(shop: Deployment, target: int = TARGET) -> None:
    *changes, doctor = AFTER.splitlines()
    shop.shell("\n".join(changes))
    shop.shell(doctor, codes=(ExitCode.OK, ExitCode.WARNING))
    assert shop.count("SELECT current_setting('server_version_num')::int / 10000") == target
    shop.check_health()
    shop.write(500)
    shop.check_ledger()


@pytest.mark.parametrize("major", [16, 17])
def test_pg_upgrade_loses_no_events_when_the_connector_was_stopped_too_early(
    shop: Deployment, old_server: Stack, major: int
) -> None:
    shop.set_up(relay=False)
    with shop.consuming():
        shop.write(500)
        shop.await_effects()
        shop.shell(DAYS_BEFORE)
        shop.shell("outboxctl connectors stop")
        shop.write(200, transient=True)  # these events exist nowhere but in the slot
        assert not try_to_drop_slot(shop, shop.pipeline.site.definition)
        shop.await_effects()
        drop_slots(shop)
        if major == 16:
            shop.pipeline.sql(RESTRICT_MESSAGES)
            assert "pg_logical_emit_message(boolean, text, " in upgrade(old_server)
            shop.shell(RESTORE_RIGHTS)
        assert upgrade(old_server) == ""
        shop.write(100)  # too early; recover publishes these rows
        finish(shop)


@pytest.mark.parametrize("major", [18])
@pytest.mark.parametrize("program", ["pg_upgrade", "pg_dumpall"])
def test_upgrading_postgres_from_18_to_19_loses_no_events(
    shop: Deployment, old_server: Stack, program: str
) -> None:
    if program == "pg_upgrade" and not is_packaged(19):
        pytest.skip("conda-forge has no pg_upgrade 19")

    shop.set_up(relay=False)
    with shop.consuming():
        shop.write(500)
        shop.await_effects()
    drop_slots(shop)

    if program == "pg_upgrade":
        assert upgrade(old_server, 19) == ""
    else:
        upgrade_by_dump(old_server, 19)
    shop.write(100)  # too early; recover publishes these rows
    with shop.consuming():
        finish(shop, 19)


@pytest.mark.parametrize("major", [17])
def test_pipeline_recovers_when_a_postgres_upgrade_is_cancelled(shop: Deployment) -> None:
    shop.set_up(relay=False)
    with shop.consuming():
        shop.write(200)
        drop_slots(shop)
        shop.shell("outboxctl recover")
        shop.check_health()
        shop.write(200)
        shop.check_ledger()


@pytest.mark.parametrize("major", [16])
def test_relay_publishes_its_backlog_after_a_postgres_upgrade(shop: Deployment, old_server: Stack) -> None:
    shop.set_up(relay=True)
    shop.write(500)
    shop.shell("outboxctl relay --until-empty")
    shop.write(200)
    assert upgrade(old_server) == ""
    shop.shell("outboxctl relay --init --moved")
    shop.write(500)
    shop.shell("outboxctl relay --until-empty")
    with shop.consuming():
        shop.check_ledger()


@pytest.mark.parametrize(("major", "shards"), [(17, 2)])
def test_a_sharded_pipeline_survives_a_postgres_upgrade(shop: Deployment, old_server: Stack) -> None:
    shop.set_up(relay=False)
    shop.write(200)
    with shop.consuming():
        shop.await_effects()
        drop_slots(shop)
        assert upgrade(old_server) == ""
        shop.write(100)
        finish(shop)
