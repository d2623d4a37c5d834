"""A row that Kafka cannot take is refused where it is written, or set aside by a recovery."""

from __future__ import annotations

import secrets
from dataclasses import replace

import psycopg
import pytest

from fixtures.relay import Relayed
from outbox_connectors.errors import ExitCode, OutboxError
from outbox_pipeline import outbox, provision
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.provision.dotted_types import CHECK
from outbox_pipeline.recovery import missing_rows
from outbox_pipeline.relay import dead_letters
from outbox_pipeline.servers.kafka import topics
from outbox_pipeline.servers.kafka.topic_reader import arrival
from support.harness import Site, overlaid

INSERT = (
    "INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, event_version, occurred_at) "
    "VALUES (gen_random_uuid(), %s, '1', 'E', 1, now())"
)
TYPES = ("order", "order_line", "order.line", "a.b_c", "a_b.c", "a_b_c")


def apply(site: Site, *aggregates: str) -> None:
    listed: dict[str, object] = {"kafka": {"aggregates": {name: {} for name in aggregates}}}
    with site.admin() as conn:
        provision.apply_postgres(
            Pipeline(conn, Site(site.database, overlaid(site.document, listed)).definition)
        )


def accepted(site: Site) -> set[str]:
    found = set()
    with site.admin() as conn:
        for name in TYPES:
            try:
                with conn.transaction(force_rollback=True):
                    conn.execute(INSERT, [name])
                found.add(name)
            except psycopg.errors.CheckViolation:
                pass
    return found


@pytest.mark.parametrize("partition", ["none", "daily"])
def test_the_outbox_accepts_only_one_of_the_aggregate_types_with_colliding_topics(
    site: Site, partition: str
) -> None:
    site = Site(site.database, overlaid(site.document, {"outbox": {"partition": partition}}))
    apply(site)
    assert accepted(site) == {"order", "order_line", "a_b_c"}
    apply(site, "a.b_c")
    assert accepted(site) == {"order", "order_line", "a.b_c"}
    apply(site, "order.line")
    assert accepted(site) == {"order", "order.line", "a.b_c"}, "the topic of a.b_c is still there"


def test_apply_does_not_forbid_an_aggregate_type_that_the_outbox_already_contains(site: Site) -> None:
    apply(site)
    with site.admin() as conn:
        conn.execute(f"ALTER TABLE outbox DROP CONSTRAINT {CHECK}")
        for name in ("order_line", "a_b.c", "order.line"):
            conn.execute(INSERT, [name])
    with pytest.raises(OutboxError, match="contains the aggregate type order_line"):
        apply(site, "order.line")
    apply(site)
    assert accepted(site) == {"order", "order_line", "a_b.c"}


def test_recovery_moves_undeliverable_rows_to_dead_letters_and_publishes_the_rest(relayed: Relayed) -> None:
    kafka = relayed.definition.kafka
    narrow = replace(kafka.defaults, name=kafka.topic_of("a_b"), config={"max.message.bytes": "5000"})
    # With many partitions, the client often keeps the records of one in its queue after a refusal.
    topics.create(kafka, [replace(narrow, partitions=12)])
    bad = {  # what the cause says: the aggregate type and the payload's size
        "collides with": ("a.b", 1),
        "cannot be part of a topic name": ("a b", 1),
        "Broker: Message size too large": ("a_b", 20_000),
        "outboxctl's own Kafka client": ("a_b", 2_000_000),
    }
    with relayed.site.admin() as conn:
        conn.execute("DROP TABLE outbox_relay, outbox_dead_letter")
        for check in (CHECK, "aggregate_type_fits_a_topic", "payload_fits_a_record"):
            conn.execute(f"ALTER TABLE outbox DROP CONSTRAINT IF EXISTS {check}")
        ids = {}
        for says, (kind, size) in bad.items():
            relayed.write(150, keys=40, aggregate_type="a_b")
            ids[says] = str(outbox.new_id())
            conn.execute(
                "INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, event_version, "
                "occurred_at, payload) VALUES (%s, %s, 'k1', 'E', 1, now(), to_jsonb(%s::text))",
                [ids[says], kind, secrets.token_hex(size // 2)],
            )
        relayed.write(150, keys=40, aggregate_type="a_b")
        assert missing_rows.publish_all(Pipeline(conn, relayed.definition, print), "test", since=None) == 750
        causes = {one["id"]: one["cause"] for one in dead_letters.find(conn, relayed.definition)}
    assert causes.keys() == set(ids.values())
    assert all(says in causes[one] for says, one in ids.items()), causes
    first_copies = dict.fromkeys(arrival(message).header("id") or "" for message in relayed.read())
    assert relayed.ledger_of(first_copies).clean


def test_every_row_rejected_by_the_broker_during_recovery_becomes_a_dead_letter(relayed: Relayed) -> None:
    """The client drops a delivery report now and then, so one refusal would not show that."""
    kafka = relayed.definition.kafka
    narrow = replace(kafka.defaults, name=kafka.topic_of("tiny"), config={"max.message.bytes": "100"})
    topics.create(kafka, [narrow])
    relayed.write(20, aggregate_type="tiny")
    with relayed.site.admin() as conn:
        conn.execute("DROP TABLE outbox_relay")
        assert missing_rows.publish_all(Pipeline(conn, relayed.definition, print), "test", since=None) == 0
        assert {one["id"] for one in dead_letters.find(conn, relayed.definition)} == relayed.written.keys()
    audited = relayed.outboxctl("audit")
    assert (audited.returncode, "exclude 20 dead letters" in audited.stderr) == (ExitCode.WARNING, True)
