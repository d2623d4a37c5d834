"""A pipeline and inboxes that an earlier release created, and left with unfinished work, go on working."""

from __future__ import annotations

from collections.abc import Callable

from fixtures.stack import Database, Stack
from outbox_consumers import inbox_script
from outbox_pipeline.frameworks import ddl
from support.lost_slot import lose_slot
from support.table_structure import structure
from support.waiting import until
from upgrades.deployment import (
    AFTERWARDS,
    FOR_INBOX,
    MISSING,
    REPEATED,
    TABLES,
    WITH_CONNECTOR,
    WITH_RELAY,
    Deployment,
)


def test_tables_upgraded_from_the_previous_release_have_the_structure_of_new_ones(
    old: Deployment, new: Deployment, stack: Stack, new_database: Callable[[Stack], Database]
) -> None:
    old.shell("outboxctl apply --no-wait && outboxctl inbox init --webhooks")
    new.shell("outboxctl apply --no-wait && outboxctl inbox init --webhooks")

    site, fresh = new.pipeline.site, new_database(stack)
    with fresh.connect() as conn:
        conn.execute(f"{ddl.outbox_script(site.definition)};\n{inbox_script(webhooks=True)}".encode())
    assert structure(fresh) - structure(site.database) == set()


def test_connector_and_inboxes_from_the_previous_release_work_after_upgrading(
    old: Deployment, new: Deployment
) -> None:
    old.set_up(relay=False)
    old.write(200)
    with old.with_variables(UPGRADE_FAULTY="1").consuming():
        # The 19 events of one aggregate are parked and wait as jobs; one more is a dead letter.
        until(lambda: old.count(MISSING) == 19 + 19 + 1, "the rest is handled", pause_seconds=0.5)
    assert old.count("SELECT count(*) FROM inbox_job") > 0
    old.check_health()

    new.follow(WITH_CONNECTOR + FOR_INBOX + AFTERWARDS)
    new.check_health()
    new.shell("outboxctl replay --since 2020-01-01T00:00:00Z --reason 'the inbox must know these ids'")
    with new.consuming():
        new.shell("outboxctl dead-letters retry --consumer billing")
        new.write(200)
        new.await_effects()
        new.shell("outboxctl apply && outboxctl inbox init --durable")
        old.write(200)
        new.check_ledger(replayed=200)


def test_a_lost_slot_can_be_recovered_after_upgrading_from_the_previous_release(
    old: Deployment, new: Deployment
) -> None:
    old.set_up(relay=False)
    old.write(100)
    new.follow(WITH_CONNECTOR + FOR_INBOX)

    new.shell("outboxctl connectors stop")
    new.write(100)
    lose_slot(new.pipeline.site.database, new.pipeline.site.definition.postgres.slot)
    new.shell("outboxctl recover")
    with new.consuming():
        new.await_effects()
    assert (new.count(MISSING), new.count(REPEATED)) == (0, 0)


def test_a_relay_from_the_previous_release_works_after_upgrading(old: Deployment, new: Deployment) -> None:
    """The previous release has removed the rows that it published, as it does by default."""
    old.pipeline.sql(TABLES)
    old.shell("outboxctl relay --init && outboxctl inbox init --durable")
    old.write(200)
    old.shell("outboxctl relay --until-empty")
    old.write(200)

    new.follow(WITH_RELAY + FOR_INBOX)
    for writer in old, new:
        writer.write(200)
        new.shell("outboxctl relay --until-empty")
    new.shell("outboxctl recover")
    with new.consuming():
        new.check_ledger()
