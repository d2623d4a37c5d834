"""What `status` reports about a watched group: its lag, dead letters and oldest record."""

from __future__ import annotations

import json
import shlex
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import psycopg
import pytest
from confluent_kafka import Consumer, TopicPartition
from psycopg import sql
from psycopg.conninfo import make_conninfo

import outbox_consumers
from fixtures.consumer import running
from fixtures.relay import NewRelayed, Relayed
from fixtures.stack import Database, Stack
from outbox_consumers import inbox_script
from outbox_pipeline import outbox
from outbox_pipeline.provision import monitoring
from outbox_pipeline.watch.sources.kafka import KafkaSource
from support.harness import PASSWORD, overlaid, run_outboxctl
from support.inbox_rows import add_dead_letters
from support.waiting import until


@pytest.fixture
def relayed(
    relay_servers: Stack, own_roles: Callable[[Stack, str], None], new_relayed: NewRelayed, pipeline_name: str
) -> Relayed:
    own_roles(relay_servers, role := f"{pipeline_name}_watch")
    return new_relayed(watch={"roles": [role], "role_password": PASSWORD, "groups": [pipeline_name]})


def status(relayed: Relayed, role: str = "") -> dict[str, Any]:
    """Return the output of `status --json`, run as the superuser or as `role`."""
    if role:
        login = make_conninfo(relayed.site.database.conninfo, user=role, password=PASSWORD)
        relayed = replace(relayed, path=relayed.path.with_name("role.yaml"))
        relayed.path.write_text(json.dumps(overlaid(relayed.site.document, {"postgres": {"admin": login}})))
    return relayed.run("--json", "status", "--no-history", "--interval", "0.5", "--wait", "0").document()


def dead_letters(found: dict[str, Any]) -> dict[str, Any] | None:
    findings = [{**found, "code": found["verdict"]}, *found["findings"]]
    return next((finding for finding in findings if finding["code"] == "group_dead_letters"), None)


def unchecked(found: dict[str, Any]) -> str:
    return next((note for note in found["notes"] if note.startswith("dead letters were not checked")), "")


@pytest.mark.parametrize("table", ["inbox", "billing.seen"])
def test_status_warns_about_dead_letters_only_for_watched_consumer_groups(
    relayed: Relayed, table: str
) -> None:
    [group] = relayed.definition.watch.groups
    assert "no inbox in this database" in unchecked(status(relayed))

    with relayed.connect() as conn:
        conn.execute("CREATE SCHEMA billing")
        add_dead_letters(conn, table, consumer="shipping", group="not watched", count=7)
        found = status(relayed)
        assert (dead_letters(found), found["groups"][0]["dead_letters"]) == (None, None)

        add_dead_letters(conn, table, consumer="billing", group=group, count=0)
        found = status(relayed)
        assert (dead_letters(found), unchecked(found), found["groups"][0]["dead_letters"]) == (None, "", 0)

        add_dead_letters(conn, table, consumer="billing", group=group, count=50)
    finding = dead_letters(status(relayed))
    assert finding is not None
    assert (finding["severity"], "has 50 dead letters" in finding["cause"]) == ("warning", True)

    [command] = finding["next_step"]["commands"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PGPASSWORD", relayed.site.database.server.environ["PGPASSWORD"])
        listed = run_outboxctl(["--json", *shlex.split(command)[1:], "--max", "100"], ())
    assert len(json.loads(listed.out)) == 50


def test_the_monitoring_role_can_count_dead_letters_but_cannot_read_them(relayed: Relayed) -> None:
    [group], [role] = relayed.definition.watch.groups, relayed.definition.watch.roles
    assert relayed.run("relay", "--init").code == 0
    with relayed.connect() as conn:
        conn.execute("CREATE SCHEMA billing")
        add_dead_letters(conn, "billing.inbox", consumer="billing", group=group, count=3)
    found = status(relayed, role)
    assert (dead_letters(found), "billing.inbox_dead_letter may not be read" in unchecked(found)) == (
        None,
        True,
    )

    assert relayed.run("relay", "--init").code == 0
    finding = dead_letters(status(relayed, role))
    assert finding is not None
    assert finding["next_step"]["commands"] == []  # this role could not run it
    with relayed.site.connect(role) as conn:
        for column in ("payload", "key", "headers", "error"):
            with pytest.raises(psycopg.errors.InsufficientPrivilege):
                conn.execute(
                    sql.SQL("SELECT {} FROM billing.inbox_dead_letter").format(sql.Identifier(column))
                )

    with relayed.site.admin() as conn:
        monitoring.drop_role(conn, relayed.definition, role)


def test_status_measures_lag_by_the_saved_positions_and_reports_incompatible_events(
    relayed: Relayed, new_database: Callable[[Stack], Database]
) -> None:
    [group], [role] = relayed.definition.watch.groups, relayed.definition.watch.roles
    production, staging = relayed.site.database, new_database(relayed.site.database.server)
    for database in production, staging:
        with database.connect() as conn:
            conn.execute(inbox_script().encode())
    assert relayed.run("relay", "--init").code == 0

    def consume(database: Database, events: int, version: int = 1) -> None:
        kafka = {**relayed.definition.kafka.client, "group.id": group}
        topics = [relayed.definition.kafka.topic_of("order")]
        app = outbox_consumers.Consumer("billing", dsn=database.conninfo, kafka=kafka, topics=topics)
        app.handler("Placed", version=version)(lambda conn, event: None)
        with running(app):
            until(lambda: app.counters.processed + app.counters.parked == events)

    def publish(events: int) -> None:
        with relayed.connect() as conn, conn.transaction():
            for number in range(events):
                outbox.add(conn, {}, aggregate_type="order", aggregate_id=number, event_type="Placed")
        relayed.carry()

    publish(5)
    consume(production, 5)
    publish(3)
    consume(staging, 3)
    assert [status(relayed, login)["groups"][0]["lag"] for login in ("", role)] == [3, 3]

    consume(production, 3)
    found = status(relayed, role)
    assert (found["groups"][0]["lag"], dead_letters(found)) == (0, None)

    publish(2)
    consume(production, 2, version=2)
    finding = dead_letters(status(relayed, role))
    assert finding is not None
    assert "cannot read" in finding["cause"]


def test_status_skips_the_dead_letter_check_for_a_locked_or_untrusted_inbox(relayed: Relayed) -> None:
    [group] = relayed.definition.watch.groups
    with relayed.connect() as conn:
        add_dead_letters(conn, "inbox", consumer="billing", group=group, count=3)
        with conn.transaction():
            conn.execute("LOCK TABLE inbox_dead_letter")
            found = status(relayed)
        assert (dead_letters(found), "lock timeout" in unchecked(found)) == (None, True)

        conn.execute(
            sql.SQL("ALTER TABLE inbox_group OWNER TO {}").format(sql.Identifier(relayed.site.writer))
        )
    found = status(relayed)
    assert (dead_letters(found), "set outbox.owner" in unchecked(found)) == (None, True)


def test_status_checks_an_inbox_for_dead_letters_once_its_owner_is_trusted(relayed: Relayed) -> None:
    [group], owner = relayed.definition.watch.groups, relayed.site.writer
    with relayed.connect() as conn:
        conn.execute(sql.SQL("GRANT CREATE ON SCHEMA public TO {}").format(sql.Identifier(owner)))
    with relayed.site.connect(owner) as conn:
        add_dead_letters(conn, "inbox", consumer="billing", group=group, count=3)
    assert "is not trusted" in unchecked(status(relayed))

    relayed.path.write_text(json.dumps(overlaid(relayed.site.document, {"outbox": {"owner": owner}})))
    finding = dead_letters(status(relayed))
    assert finding is not None
    assert finding["next_step"]["commands"] == []  # only the owner can run it


def test_status_computes_consumer_lag_from_the_timestamp_of_the_oldest_unread_record(
    relayed: Relayed,
) -> None:
    """The group is far behind and advances between the two samples, and `status` has never run before."""
    [group] = relayed.definition.watch.groups
    relayed.write(500, keys=1)
    before = time.time()
    relayed.carry()
    after = time.time()
    time.sleep(2)

    source = KafkaSource(relayed.definition.kafka, [group])
    consumer = Consumer({**relayed.definition.kafka.client, "group.id": group})
    try:
        ends = source.look().ends
        [partition] = [partition for partition, end in ends.items() if end == 500]
        consumer.commit(offsets=[TopicPartition(*partition, 10)], asynchronous=False)
        unread = source.look().groups[0].unread[partition]
    finally:
        consumer.close()
        source.close()
    assert (unread.offset, unread.records) == (10, 490)
    assert before - 1 <= (unread.written_at or 0) <= after

    asked = time.time()
    assert asked - after <= status(relayed)["groups"][0]["lag_seconds"] <= time.time() - before + 1
