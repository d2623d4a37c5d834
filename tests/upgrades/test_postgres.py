"""pg_upgrade of a live pipeline, by the steps that `upgrade-check` prints. Consumers keep running."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import LiteralString

import pytest

from fixtures.provision import NewSite, Pipeline
from fixtures.stack import Stack, run, running_stack
from outbox_connectors.findings import NextStep
from upgrades.deployment import Deployment
from upgrades.pg_upgrade import TARGET, programs, upgrade

RESTRICT_MESSAGES: LiteralString = (
    "REVOKE EXECUTE ON FUNCTION pg_logical_emit_message(boolean, text, text) FROM PUBLIC"
)
CHECK = f"outboxctl upgrade-check --to {TARGET}"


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


def steps(shop: Deployment) -> dict[str, str]:
    """Return the printed steps as a script for each code; shards have findings with the same code."""
    scripts: dict[str, str] = {}
    for found in json.loads(shop.shell(f"{CHECK} --json", codes=(0, 4, 5)))["findings"]:
        scripts[found["code"]] = (
            scripts.get(found["code"], "") + NextStep(**found["next_step"]).command_line + "\n"
        )
    return scripts


def follow(shop: Deployment) -> set[str]:
    """Run the printed steps until nothing is critical; return the codes of their findings."""
    seen: set[str] = set()
    for _ in range(10):
        found = steps(shop)
        seen |= found.keys()
        for code, step in found.items():
            shop.shell(step)
            if code == "events_in_slot":
                shop.await_effects()
        if found.keys() <= {"slot_not_at_end"}:  # a warning that returns whenever the server writes WAL
            return seen
    pytest.fail(f"the steps do not end: {found}")


def leave_events_in_the_slot(shop: Deployment) -> None:
    """Stop the connector too early, so that 200 events exist nowhere but in its slot."""
    shop.write(500)
    shop.await_effects()
    shop.check_health()
    with shop.pipeline.site.connect(shop.pipeline.site.writer):
        assert {"writers_connected", "connector_not_stopped"} <= steps(shop).keys()
    shop.shell("outboxctl connectors stop")
    shop.write(200, transient=True)
    print(shop.shell(CHECK, codes=(5,)))


def upgrade_prepared(shop: Deployment, server: Stack) -> None:
    """Run the upgrade. If autovacuum has committed since the check, follow the guide and retry once."""
    if failure := upgrade(server):
        assert follow(shop) == {"slot_not_at_end"}, failure
        assert upgrade(server) == ""


def finish(shop: Deployment) -> None:
    assert "PostgreSQL 18, after the upgrade" in shop.shell(CHECK)
    shop.shell("outboxctl apply")
    shop.check_health()
    shop.write(500)
    shop.check_ledger()


@pytest.mark.parametrize("major", [16])
def test_the_slot_is_dropped(shop: Deployment, old_server: Stack) -> None:
    shop.set_up(relay=False)
    with shop.consuming():
        leave_events_in_the_slot(shop)
        shop.pipeline.sql(RESTRICT_MESSAGES)
        assert "pg_logical_emit_message(boolean, text, " in upgrade(old_server)
        assert follow(shop) == {"message_rights", "events_in_slot", "connector_not_stopped"}
        assert upgrade(old_server) == ""
        shop.write(100)  # too early; recover publishes these rows
        assert follow(shop) == {"other_database"}
        finish(shop)


@pytest.mark.parametrize("major", [17])
def test_the_slot_is_kept(shop: Deployment, old_server: Stack) -> None:
    shop.set_up(relay=False)
    with shop.consuming():
        leave_events_in_the_slot(shop)
        assert "logical replication slots" in upgrade(old_server)
        assert follow(shop) >= {"events_in_slot", "connector_not_stopped", "offset_stored"}
        shop.pipeline.sql("ANALYZE")  # as autovacuum may do at any moment
        late_step = steps(shop)["slot_not_at_end"]
        shop.write(10, transient=True)
        shop.shell(late_step)
        assert "events_in_slot" in follow(shop), "a step that is taken late skips no event"
        upgrade_prepared(shop, old_server)
        shop.write(100, transient=True)  # too early; the slot holds these events
        assert follow(shop) == {"other_database"}
        finish(shop)


@pytest.mark.parametrize("major", [16])
def test_a_relay_continues_with_its_backlog(shop: Deployment, old_server: Stack) -> None:
    shop.set_up(relay=True)
    shop.write(500)
    shop.shell("outboxctl relay --mode archive --until-empty")
    shop.write(200)
    grant = "GRANT EXECUTE ON FUNCTION pg_logical_emit_message(boolean, text, text) TO billing_app"
    shop.shell(f"psql -d billing -c '{grant}'")
    assert "message_rights_elsewhere" in steps(shop)
    shop.shell("dropdb billing")
    assert follow(shop) == set()
    assert upgrade(old_server) == ""
    assert follow(shop) == {"other_database"}
    shop.write(500)
    shop.shell("outboxctl relay --mode archive --until-empty")
    with shop.consuming():
        shop.check_ledger()


@pytest.mark.parametrize(("major", "shards"), [(16, 2), (17, 2)])
def test_two_shards(shop: Deployment, old_server: Stack) -> None:
    shop.set_up(relay=False)
    shop.write(200)
    with shop.consuming():
        shop.await_effects()
        assert "other_slots" not in follow(shop)
        upgrade_prepared(shop, old_server)
        shop.write(100)
        follow(shop)
        finish(shop)
