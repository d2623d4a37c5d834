"""Rows that can never be published go aside with their cause, and hold up nobody but their aggregate."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from fixtures.relay import NewRelayed, Relayed
from outbox_pipeline.servers.kafka import topics
from support.relay_incidents import SMALL, insert, large


def until_empty(relayed: Relayed, *arguments: str, code: int = 0) -> dict[str, int]:
    """Run `relay --until-empty` in this process and return its counters."""
    done = relayed.run("--json", "relay", "--until-empty", *arguments)
    assert done.code == code, done.out + done.err
    return done.document()


def dead_letters(relayed: Relayed) -> dict[str, tuple[str, int, bool]]:
    with relayed.connect() as conn:
        found = conn.execute("SELECT id::text, cause, attempts, blocks FROM public.outbox_dead_letter")
        return {event_id: (cause, attempts, blocks) for event_id, cause, attempts, blocks in found}


@pytest.mark.slow
@pytest.mark.parametrize("compression", ["none", "lz4"])
def test_an_oversized_row_becomes_a_dead_letter_and_blocks_only_its_aggregate(
    new_relayed: NewRelayed, compression: str
) -> None:
    """With compression only the broker knows the size, so the row is found by halving the batch."""
    relayed = new_relayed(kafka={**SMALL, "client": {"compression.type": compression}})
    relayed.write(400, keys=7)
    poison = [large("k3"), large("k5"), large("lonely")]
    insert(relayed, *poison)
    relayed.write(400, keys=7)
    counters = until_empty(relayed, code=4)
    assert counters["dead_letters"] == 3
    found = dead_letters(relayed)
    assert found.keys() == {str(event.id) for event in poison}
    for cause, attempts, blocks in found.values():
        assert "large" in cause.lower() or "max.message.bytes" in cause
        assert attempts >= 1
        assert blocks
    waiting = sum(
        1 for key, number in relayed.written.values() if key in ("order k3", "order k5") and number > 57
    )
    assert relayed.left() == waiting, relayed.rows_left()
    ledger = relayed.ledger()
    assert ledger.missing == relayed.left()  # only the later events of the two aggregates
    assert (ledger.unexpected, ledger.out_of_order) == (0, 0)
    assert not ledger.duplicated or compression == "lz4"


@pytest.mark.slow
def test_the_relay_keeps_publishing_after_an_oversized_row_under_the_skip_policy(
    new_relayed: NewRelayed,
) -> None:
    relayed = new_relayed(kafka=SMALL)
    relayed.write(100, keys=7)
    insert(relayed, large("k3"))
    relayed.write(100, keys=7)
    assert until_empty(relayed, "--on-poison", "skip")["dead_letters"] == 1
    assert relayed.left() == 0
    assert relayed.ledger().clean


def test_the_relay_exits_and_keeps_an_oversized_row_under_the_stop_policy(new_relayed: NewRelayed) -> None:
    relayed = new_relayed(kafka=SMALL)
    poison = large("k3")
    insert(relayed, poison)
    done = relayed.run("relay", "--until-empty", "--on-poison", "stop")
    assert done.code == 1
    assert str(poison.id) in done.err
    assert "can never be published" in done.err
    assert relayed.left() == 1
    assert dead_letters(relayed) == {}


@pytest.mark.slow
def test_the_relay_isolates_an_oversized_row_in_a_rejected_batch_with_one_retry(
    new_relayed: NewRelayed,
) -> None:
    relayed = new_relayed(1, kafka={"client": {"compression.type": "lz4"}})
    kafka = relayed.definition.kafka
    topics.alter_config(kafka, {kafka.topic_of("order"): {"max.message.bytes": "2000"}})
    relayed.write(7, keys=1)
    insert(relayed, large("k0"))
    counters = until_empty(relayed, code=4)
    assert (counters["refused"], counters["dead_letters"]) == (2, 1)  # the whole batch, then the row alone


def test_the_relay_delivers_every_event_with_a_tiny_producer_queue(new_relayed: NewRelayed) -> None:
    relayed = new_relayed(1, kafka={"client": {"queue.buffering.max.messages": "1"}})
    relayed.write(10, keys=2)
    assert relayed.carry() == 10
    assert relayed.ledger().clean


def test_the_relay_turns_a_row_with_a_null_aggregate_id_into_a_dead_letter(relayed: Relayed) -> None:
    relayed.write(50)
    with relayed.connect() as conn:
        conn.execute("ALTER TABLE outbox ALTER aggregate_id DROP NOT NULL")
        conn.execute(
            "INSERT INTO outbox (id, aggregate_type, event_type, event_version, occurred_at)"
            " VALUES (gen_random_uuid(), 'order', 'Broken', 1, now())"
        )
    relayed.write(50)
    until_empty(relayed, code=4)
    assert relayed.left() == 0
    assert [cause for cause, _, _ in dead_letters(relayed).values()] == ["aggregate_id is NULL"]
    assert relayed.ledger().clean


@pytest.mark.slow
def test_the_relay_keeps_publishing_to_other_topics_when_one_topic_cannot_be_created(
    new_relayed: NewRelayed,
) -> None:
    relayed = new_relayed(kafka={"defaults": {"replication_factor": 1}})
    other = relayed.site.document
    assert other
    relayed.write(50)
    text = relayed.path.read_text()
    # From now on new topics need more brokers than there are.
    relayed.path.write_text(text.replace('"replication_factor": 1', '"replication_factor": 3'))
    relayed.write(20, aggregate_type="payment")
    relayed.write(50)
    done = relayed.run("relay", "--until-empty")
    assert done.code == 1
    assert "payment" in done.err
    assert relayed.left() == 20
    assert dead_letters(relayed) == {}
    relayed.path.write_text(text)
    until_empty(relayed)
    assert relayed.ledger().missing == 0


@pytest.mark.slow
def test_a_retried_relay_dead_letter_is_published_in_its_original_order(new_relayed: NewRelayed) -> None:
    relayed = new_relayed(kafka=SMALL)
    relayed.write(14, keys=7)
    poison = large("k3")
    insert(relayed, poison)
    relayed.written[str(poison.id)] = ("order k3", 3)
    relayed.numbers["order k3"] += 1
    relayed.write(14, keys=7)
    relayed.start()  # it must notice the new size limit without a restart
    relayed.await_left(2)
    listed = json.loads(relayed.run("--json", "dead-letters", "outbox", "list").out)
    assert [letter["id"] for letter in listed] == [str(poison.id)]
    topics.alter_config(
        relayed.definition.kafka, {f"{relayed.definition.pipeline}.order": {"max.message.bytes": "100000"}}
    )
    assert relayed.run("dead-letters", "outbox", "retry").code == 2
    done = relayed.run("dead-letters", "outbox", "retry", "--key", "k3")
    assert done.out.split() == [str(poison.id)]
    relayed.await_left(0)
    assert relayed.ledger().clean


@pytest.mark.slow
def test_discarding_a_dead_letter_unblocks_its_aggregate(new_relayed: NewRelayed) -> None:
    relayed = new_relayed(kafka=SMALL)
    insert(relayed, large("k3"))
    relayed.write(14, keys=7)
    until_empty(relayed, code=4)
    again = relayed.run("relay", "--until-empty")
    assert (again.code, "blocked by dead letters: 2" in again.err) == (4, True)
    assert relayed.run("dead-letters", "outbox", "discard", "--all").code == 2
    assert relayed.run("dead-letters", "outbox", "discard", "--all", "--yes").code == 0
    until_empty(relayed)
    assert relayed.ledger().clean


@pytest.mark.slow
def test_a_key_of_two_aggregate_types_selects_nothing_until_one_is_named(new_relayed: NewRelayed) -> None:
    relayed = new_relayed(kafka=SMALL)
    order, customer = large("42"), replace(large("42"), aggregate_type="customer")
    insert(relayed, order, customer)
    until_empty(relayed, code=4)

    discard = ("dead-letters", "outbox", "discard", "--key", "42", "--yes")
    assert (relayed.run(*discard).code, len(dead_letters(relayed))) == (7, 2)
    assert relayed.run(*discard, "--aggregate-type", "customer").code == 0
    assert dead_letters(relayed).keys() == {str(order.id)}
    assert (relayed.run(*discard).code, dead_letters(relayed)) == (0, {})


@pytest.mark.slow
def test_relay_dead_letters_can_be_listed_in_pages_and_discarded_in_bulk(relayed: Relayed) -> None:
    with relayed.connect() as conn:
        conn.execute(
            "INSERT INTO outbox_dead_letter (id, position, occurred_at, cause, attempts, blocks) "
            "SELECT gen_random_uuid(), n, 'infinity', n, 1, false FROM generate_series(1, 1100) AS n"
        )
    command = ("--json", "dead-letters", "outbox")
    first = relayed.run(*command, "list")
    rest = relayed.run(*command, "list", "--max", "1000", *first.err.split()[-2:])
    causes = [int(letter["cause"]) for page in (first, rest) for letter in json.loads(page.out)]
    assert (causes, rest.err) == (list(range(1, 1101)), "")
    relayed.run(*command, "discard", "--all", "--yes")
    assert dead_letters(relayed) == {}
