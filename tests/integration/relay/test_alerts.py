"""The rules of `outboxctl alerts` fire for a relay without a watch, and only if something is wrong."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import requests
from confluent_kafka.admin import AclOperation, ResourceType
from psycopg import sql
from psycopg.conninfo import make_conninfo

from fixtures.rabbitmq import ToRabbitMQ
from fixtures.relay import NewRelayed, Relayed
from support import pages
from support.denied_acls import denied
from support.harness import PASSWORD
from support.network_proxy import network_proxy
from support.relay_incidents import SMALL, history, insert, large, lose_one
from support.scraped_relays import ScrapedRelays
from support.waiting import PATIENCE_SECONDS

pytestmark = [pytest.mark.slow, pytest.mark.needs("promtool")]


def test_alerts_fire_for_a_stopped_relay_but_not_for_idle_time_or_a_rolling_restart(relayed: Relayed) -> None:
    relays = ScrapedRelays(relayed)
    old = relays.start()
    relays.await_values(old, comparison_current=1, waiting_position=0)
    relays.assert_firing()

    relayed.write(50)
    new = relays.start()
    relays.await_values(new, healthy=1)
    relays.stop(old)
    relayed.write(50)
    relayed.await_left(0)
    relays.await_values(new, comparison_current=1, waiting_position=0)
    relays.assert_never_firing()

    relays.stop(new)
    relays.assert_firing("OutboxRelayStopped")


def test_a_relay_cut_off_from_kafka_alerts_and_another_takes_over_reconciliation(relayed: Relayed) -> None:
    relays = ScrapedRelays(relayed)
    relayed.write(10)
    broker = relayed.definition.kafka.client["bootstrap.servers"]
    with network_proxy(int(broker.rpartition(":")[2])) as proxy:
        first = relays.start(kafka={"client": {"bootstrap.servers": proxy.address}})
        relays.await_values(first, published_total=10, comparison_current=1)

        proxy.is_cut = True
        relayed.write(10)
        relays.await_that(first, lambda got: got.get("oldest_waiting_seconds", 0) > 60, "a long wait")
        assert relayed.left() == 10
        assert requests.get(f"http://127.0.0.1:{first}/livez", timeout=PATIENCE_SECONDS).ok
        relays.await_values(first, healthy=0)
        relays.assert_firing(
            "OutboxRelayStopped", "OutboxRelayUnhealthy", "OutboxWarning:reconciliation_stale"
        )

        second = relays.start()
        relays.await_values(second, comparison_current=1, events_missing=0)
        relays.await_values(first, comparison_current=0, events_missing=None)


def test_backdated_events_do_not_inflate_the_age_of_the_relay_backlog(new_relayed: NewRelayed) -> None:
    relayed = new_relayed(outbox={"rows": "deleted"})
    relayed.write(10)
    with relayed.connect() as conn:
        conn.execute("UPDATE outbox SET occurred_at = now() - interval '1 year'")
    relays = ScrapedRelays(relayed)

    with denied(relayed, ResourceType.TOPIC, relayed.definition.kafka.topic_of("order"), AclOperation.WRITE):
        port = relays.start()
        relays.await_that(port, lambda got: 0 < got.get("oldest_waiting_seconds", 0) < 3600, "a short wait")
        assert relayed.left() == 10

    relays.assert_firing("OutboxRelayStopped")  # no comparison is expected


def test_a_crash_looping_relay_triggers_an_alert_only_if_it_publishes_nothing(relayed: Relayed) -> None:
    def start_and_kill(relays: ScrapedRelays, condition: Callable[[dict[str, float]], object]) -> None:
        for _ in range(2):
            relayed.write(10)
            port = relays.start()
            relays.await_that(port, condition, "the waiting position")
            relays.processes[port].kill()
            relays.processes[port].wait()
            relays.scrape()

    working, stalled = ScrapedRelays(relayed), ScrapedRelays(relayed)
    start_and_kill(working, lambda got: got.get("waiting_position") == 0)
    with denied(relayed, ResourceType.TOPIC, relayed.definition.kafka.topic_of("order"), AclOperation.WRITE):
        start_and_kill(stalled, lambda got: got.get("waiting_position"))

    working.assert_pages_when_repeated()
    stalled.assert_pages_when_repeated("OutboxRelayStopped")


def test_no_reconciliation_alert_fires_for_a_rabbitmq_relay(to_rabbitmq: ToRabbitMQ) -> None:
    to_rabbitmq.write(10)
    relays = ScrapedRelays(to_rabbitmq)
    relays.await_values(relays.start(), published_total=10, waiting_position=0, comparison_current=None)
    relays.assert_firing()


def test_relay_alerts_fire_for_a_missing_event_and_for_a_dead_letter(new_relayed: NewRelayed) -> None:
    relayed = new_relayed(kafka=SMALL)
    lose_one(relayed)
    insert(relayed, large("k1"))
    relayed.write(20, keys=2)
    relays = ScrapedRelays(relayed)
    port = relays.start()

    relays.await_values(port, events_missing=1, waiting_dead_letters=1, comparison_current=1)
    assert relayed.rows_left() == [("k1", 10)]
    alerts = ("OutboxCritical:events_missing", "OutboxWarning:relay_dead_letters")
    relays.assert_firing(*alerts)

    # The rows behind the dead letter are still there at a later reading, but delivery is not stalled.
    insert(relayed, large("k2"))
    relays.await_values(port, waiting_dead_letters=2, waiting_position=0)
    relays.stop(port)
    relays.assert_firing(*alerts, "OutboxRelayStopped")


def test_alerts_fire_while_the_relay_has_no_read_access_to_its_topic(new_relayed: NewRelayed) -> None:
    relayed = new_relayed(outbox={"retention": "1s"})
    relayed.write(10)
    relayed.carry()
    relays = ScrapedRelays(relayed)

    with denied(relayed, ResourceType.TOPIC, relayed.definition.kafka.topic_of("order"), AclOperation.READ):
        port = relays.start()
        relays.await_values(port, pruning_failed=1, waiting_position=0)
        assert len(history(relayed)) == 10
    relays.assert_firing("OutboxWarning:reconciliation_stale", "OutboxNotMaintained")

    relays.await_values(port, pruning_failed=0, comparison_current=1)
    assert not history(relayed)
    relays.assert_firing()


def test_the_documented_relay_role_raises_no_alerts_until_it_loses_database_access(
    new_relayed: NewRelayed,
) -> None:
    """This role cannot create the partition that becomes due at midnight."""
    relayed = new_relayed(outbox={"partition": "daily", "retention": "1s"})
    site, relays = relayed.site, ScrapedRelays(relayed)
    [grants] = [code for code in pages.code("how-to/deploy/secure", "sql") if "ON outbox_relay TO" in code]
    with relayed.connect() as conn:
        of_relay = [line for line in grants.splitlines() if "shop_relay" in line]
        conn.execute("".join(of_relay).replace("shop_relay", site.writer).encode())
        [(last,)] = conn.execute(
            "SELECT max(relid::text) FROM pg_partition_tree('outbox') WHERE relid::text ~ '[0-9]$'"
        )
        conn.execute(sql.SQL("DROP TABLE {}").format(sql.Identifier(last)))

    login = make_conninfo(site.database.conninfo, user=site.writer, password=PASSWORD)
    port = relays.start(postgres={"admin": login})
    relays.await_values(port, pruning_failed=0, comparison_current=1, waiting_position=0)
    relays.assert_firing()

    with relayed.connect() as conn:
        conn.execute(sql.SQL("ALTER ROLE {} NOLOGIN").format(sql.Identifier(site.writer)))
        conn.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
            "WHERE datname = current_database() AND application_name = 'outboxctl backlog'"
        )
    relays.await_values(port, healthy=1, oldest_waiting_seconds=None, waiting_dead_letters=None)
    relays.await_values(port, pruning_failed=1)
    relays.assert_firing("OutboxRelayStopped", "OutboxNotMaintained")
