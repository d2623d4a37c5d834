"""Every way to rearrange handlers among consumers, judged by a ledger of the events and their effects."""

from __future__ import annotations

import re
import uuid
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final

import pytest

from fixtures.consumer import Bench, create_topic, running, write_effect
from outbox_consumers import Consumer, Event, Reject
from outbox_consumers.errors import RenamedConsumer
from support.named_application import ApplicationCommands
from support.secret_files import from_file
from support.waiting import until

CHECK: Final = "check billing:app"
TOPICS: Final = {
    "Placed": "order",
    "Paid": "order",
    "Shipped": "order",
    "Received": "payment",
    "Refunded": "payment",
}


@dataclass(frozen=True, slots=True)
class Code:
    """One version of a consumer. A handler `Placed:mail` has a second effect of Placed, called mail."""

    name: str
    handlers: str
    distinct_from: Sequence[str] = ()
    start: str = "earliest"

    @property
    def effects(self) -> list[tuple[str, str]]:
        """The event type of each handler, and the name of its effect."""
        return [(handler.partition(":")[0], handler) for handler in self.handlers.split()]


@dataclass(slots=True)
class Shop:
    """Two topics, and the effects that their events must have."""

    bench: Bench
    command: ApplicationCommands
    topics: Mapping[str, str]
    sent: list[tuple[uuid.UUID, str]] = field(default_factory=list)
    failing: set[uuid.UUID] = field(default_factory=set)

    def build(self, code: Code) -> Consumer:
        types = {event_type for event_type, _ in code.effects}
        topics = sorted({self.topics[TOPICS[event_type]] for event_type in types})
        app = self.bench.app(code.name, topics=topics, distinct_from=code.distinct_from, start=code.start)
        for event_type in types:
            effects = [effect for handled, effect in code.effects if handled == event_type]
            app.handler(event_type)(partial(self._apply, effects))
        app.ignore(*TOPICS.keys() - types)
        return app

    def _apply(self, effects: Sequence[str], conn: Any, event: Event) -> None:
        if event.id in self.failing:
            raise Reject("a bug")
        for effect in effects:
            write_effect(conn, event, effect)

    def send(self, *, failing: bool = False) -> None:
        """Send an event of each type to each partition."""
        for partition in range(self.bench.partitions):
            for event_type, topic in TOPICS.items():
                source = replace(self.bench, topic=self.topics[topic])
                event_id = source.send({"n": len(self.sent)}, kind=event_type, partition=partition)
                self.sent.append((event_id, event_type))
                if failing:
                    self.failing.add(event_id)
        self.bench.flush()

    def run(self, *versions: Code) -> None:
        """Run consumers until they have applied some new events, and thereby passed all earlier ones."""
        apps = [self.build(code) for code in versions]
        with ExitStack() as stack:
            for app in apps:
                stack.enter_context(running(app))
            until(lambda: all(self._has_started(app) for app in apps))
            first = len(self.sent)
            self.send()
            until(lambda: self.expected(versions, first) <= self.effects().keys())

    def _has_started(self, app: Consumer) -> bool:
        return bool(self.bench.query("SELECT 1 FROM inbox_group WHERE consumer = %s", app.name))

    def expected(self, versions: Collection[Code], first: int = 0) -> set[tuple[uuid.UUID, str]]:
        effects = [effect for code in versions for effect in code.effects]
        return {
            (id, effect) for id, kind in self.sent[first:] for handled, effect in effects if handled == kind
        }

    def effects(self) -> Counter[tuple[Any, ...]]:
        return Counter(self.bench.query("SELECT event_id, consumer FROM effect"))

    def finish(self, *versions: Code, without: Collection[tuple[uuid.UUID, str]] = ()) -> None:
        """Retry the dead letters, run the consumers, and prove that each event has had each effect once."""
        self.failing.clear()
        if self.bench.query("SELECT 1 FROM inbox_dead_letter"):
            self.command(self.build(versions[0]), f"dead-letters retry --dsn {from_file(self.bench.dsn)}")
        with ExitStack() as stack:
            for code in versions:
                stack.enter_context(running(self.build(code)))
            self.send()
            expected = self.expected(versions).difference(without)
            until(lambda: expected <= self.effects().keys())
        assert self.effects() == Counter(expected)

    def take_over_step(self, code: Code) -> str:
        """Return the command that `check` prints. Code with a declaration gets a warning, not a rejection."""
        if not code.distinct_from:
            return self.rejection(code)
        return printed_step(self.command.document(self.build(code), CHECK)["warnings"][0])

    def rejection(self, code: Code) -> str:
        """Prove that `check` predicts that this code does not start, and return the printed command."""
        message = self.command.document(self.build(code), CHECK, 5)["name"]["message"]
        with pytest.raises(RenamedConsumer):
            self.build(code).run()
        return printed_step(message)


def printed_step(message: str) -> str:
    return str(re.findall("`(.*?)`", message)[0])


@pytest.fixture
def shop(bench: Bench, on_app: ApplicationCommands) -> Shop:
    payments = create_topic(bench.server, f"{bench.topic}.payment", bench.partitions)
    return Shop(bench, on_app, {"order": bench.topic, "payment": payments})


@dataclass(frozen=True, slots=True)
class Change:
    """The consumers before and after a change. The first one of `after` is the one that gets new events."""

    before: Sequence[Code]
    after: Sequence[Code]
    commands: Sequence[str] = ()  # the options of each `inbox rename` that it needs
    between: Sequence[Sequence[Code]] = ()  # further deployments
    upgrade: str = ""  # a statement that leaves the inbox as an earlier version would


RENAME: Final = ("",)
SPLIT: Final = ("--split",)
BILLING: Final = Code("billing", "Placed")
WIDER_BILLING: Final = Code("billing", "Placed Received")
PAYMENTS: Final = Code("payments", "Paid")
MAIL: Final = Code("mail", "Placed:mail", ["billing"])
WIDER_MAIL: Final = Code("mail", "Placed:mail Received:mail", ["billing"])
CHANGES: Final = {
    "rename": Change([BILLING], [Code("invoicing", "Placed")], RENAME),
    "split": Change([Code("billing", "Placed Paid")], [PAYMENTS, BILLING], SPLIT),
    "merge": Change([BILLING, Code("payments", "Received")], [WIDER_BILLING], RENAME),
    "merge within a topic": Change([BILLING, PAYMENTS], [Code("billing", "Placed Paid")], RENAME),
    "merge under a new name": Change([BILLING, PAYMENTS], [Code("shop", "Placed Paid")], RENAME * 2),
    "merge three": Change(
        [BILLING, Code("payments", "Paid Received"), Code("shipping", "Shipped")],
        [Code("billing", "Placed Paid Received Shipped")],
        RENAME * 2,
    ),
    "merge after a handler was removed": Change(
        [BILLING, Code("payments", "Paid Shipped")],
        [Code("billing", "Placed Paid Shipped")],
        RENAME,
        between=[[BILLING, PAYMENTS]],
    ),
    "move a handler": Change(
        [BILLING, Code("payments", "Paid Shipped")], [Code("billing", "Placed Shipped"), PAYMENTS], SPLIT
    ),
    "move a handler that was already removed": Change(
        [BILLING, Code("payments", "Paid Shipped")],
        [Code("billing", "Placed Shipped"), PAYMENTS],
        SPLIT,
        between=[[BILLING, PAYMENTS]],
    ),
    "move a topic": Change([BILLING, Code("payments", "Paid Received")], [WIDER_BILLING, PAYMENTS], SPLIT),
    "move handlers between consumers that have a type in common": Change(
        [BILLING, Code("mail", "Placed:mail Shipped Received", ["billing"])],
        [Code("billing", "Placed Shipped Received"), MAIL],
        SPLIT,
    ),
    "move a topic's handler to a consumer that has a type in common": Change(
        [Code("billing", "Placed Received Refunded"), MAIL],
        [replace(MAIL, handlers="Placed:mail Received"), Code("billing", "Placed Refunded")],
        SPLIT,
    ),
    "unchanged": Change([BILLING, MAIL], [BILLING, MAIL]),
    "rolling deployment": Change(
        [BILLING, MAIL], [WIDER_BILLING, MAIL], between=[[WIDER_BILLING, BILLING], [BILLING]]
    ),
    "rollback": Change([WIDER_BILLING, WIDER_MAIL], [WIDER_BILLING, WIDER_MAIL], between=[[BILLING]]),
    "upgrade with an undeclared common type": Change(
        [BILLING, MAIL],
        [Code("mail", "Placed:mail"), BILLING],
        upgrade="UPDATE inbox_group SET distinct_from = '{}'",
    ),
    "a handler that nobody has had": Change([BILLING, PAYMENTS], [WIDER_BILLING, PAYMENTS]),
    "a handler that nobody has had, on the topic of a consumer with a type in common": Change(
        [BILLING, WIDER_MAIL], [Code("billing", "Placed Refunded"), WIDER_MAIL]
    ),
}


@pytest.mark.parametrize("ahead", [0, pytest.param(-1, marks=pytest.mark.slow)], ids=["first", "last"])
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[] if name in ("merge", "move a handler") else pytest.mark.slow)
        for name in CHANGES
    ],
)
def test_no_change_repeats_or_skips_an_event(shop: Shop, name: str, ahead: int) -> None:
    change = CHANGES[name]
    shop.send(failing=bool(change.commands))
    shop.run(*change.before)
    shop.run(change.before[ahead])
    for deployment in change.between:
        shop.run(*deployment)
    if change.upgrade:
        shop.bench.run(change.upgrade)
    shop.send()

    taker = change.after[0]
    for options in change.commands:
        shop.command(shop.build(taker), f"{shop.take_over_step(taker)} {options}")
    for code in change.after:
        assert "for the first time" not in shop.command(shop.build(code), CHECK)

    shop.finish(*change.after)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["merge within a topic", "move a handler", "move a topic"])
def test_the_code_from_before_needs_the_way_back(shop: Shop, name: str) -> None:
    change = CHANGES[name]
    taker, giver = change.before
    shop.send(failing=True)
    shop.run(taker, giver)
    shop.command(shop.build(change.after[0]), f"{shop.rejection(change.after[0])} {change.commands[0]}")

    with pytest.raises(RenamedConsumer, match="would skip them"):
        shop.build(taker).run()
    shop.run(*change.after)

    # The consumer that had taken the events over is rolled back first, and skips some of them.
    shop.run(taker)
    shop.command(shop.build(giver), shop.rejection(giver))
    shop.run(taker, giver)

    shop.command(shop.build(change.after[0]), f"{shop.rejection(change.after[0])} {change.commands[0]}")
    shop.finish(*change.after)


@pytest.mark.slow
def test_a_move_does_not_apply_events_from_before_the_start(shop: Shop) -> None:
    mail = Code("mail", "Paid:mail", start="latest")
    shop.run(Code("billing", "Placed Shipped"))
    before_the_start = shop.expected([mail])
    shop.run(mail, Code("billing", "Placed Shipped"))
    shop.run(mail, BILLING)

    wider = replace(mail, handlers="Paid:mail Shipped")
    shop.command(shop.build(wider), f"{shop.rejection(wider)} --split")
    shop.finish(wider, BILLING, without=before_the_start)


@pytest.mark.slow
def test_two_effects_of_one_type_are_merged_only_when_level(shop: Shop) -> None:
    mail = Code("mail", "Placed:mail Received", ["billing"])
    merged = Code("billing", "Placed Placed:mail Received")
    shop.run(BILLING, mail)
    shop.run(mail)

    merge = shop.rejection(merged)
    assert "applied by only one of the two" in shop.command(shop.build(merged), merge, 2)

    with running(shop.build(BILLING)), running(shop.build(mail)):
        until(lambda: "only one" not in shop.command(shop.build(merged), f"{merge} --dry-run"))
    shop.command(shop.build(merged), merge)
    shop.finish(merged)
    assert shop.rejection(mail).endswith("--from billing --split"), "its declaration must not let it start"


@pytest.mark.slow
def test_a_merge_keeps_events_that_the_other_name_once_applied_for_another_effect(shop: Shop) -> None:
    mail = Code("mail", "Placed:mail Received", ["billing"])
    shop.run(mail)
    shop.failing.update(event_id for event_id, _ in shop.sent)
    shop.run(BILLING)
    shop.run(mail)
    mails = shop.expected([MAIL])
    shop.run(replace(mail, handlers="Received"))

    shop.command(shop.build(WIDER_BILLING), shop.rejection(WIDER_BILLING))
    assert {key for key in shop.effects() if key[1] == "Placed:mail"} == mails
    shop.bench.run("DELETE FROM effect WHERE consumer = 'Placed:mail'")
    shop.finish(WIDER_BILLING)


@pytest.mark.slow
def test_a_merge_does_not_go_back_in_a_topic_that_the_other_name_has_dropped(shop: Shop) -> None:
    mail, payments = Code("mail", "Shipped", start="latest"), Code("payments", "Received")
    shop.run(Code("payments", "Paid Received"))
    shop.run(payments)
    before_the_start = shop.expected([mail])
    shop.run(mail, payments)

    merged = replace(mail, handlers="Shipped Received")
    shop.command(shop.build(merged), shop.rejection(merged))
    shop.bench.run("DELETE FROM effect WHERE consumer = 'Paid'")
    shop.finish(merged, without=before_the_start)

    ((starts,),) = shop.bench.query("SELECT starts -> %s::text -> 1 FROM inbox_group", shop.bench.topic)
    assert starts == [0, 0, 0], "the audit would pass over the other name's early events"


@pytest.mark.slow
@pytest.mark.parametrize("then", ["back", "merge"])
def test_a_handler_that_moves_twice(shop: Shop, then: str) -> None:
    first, third = Code("billing", "Placed Shipped"), Code("ledger", "Received Shipped")
    shop.run(first, PAYMENTS, Code("ledger", "Received"))
    for taker in (Code("payments", "Paid Shipped"), third):
        shop.command(shop.build(taker), f"{shop.rejection(taker)} --split")
        shop.run(BILLING, taker)

    last = first if then == "back" else Code("ledger", "Placed Received Shipped")
    shop.command(shop.build(last), shop.rejection(last))
    shop.finish(last, PAYMENTS, *([Code("ledger", "Received")] if then == "back" else []))


@pytest.mark.slow
def test_a_second_handler_on_purpose_needs_one_declaration(shop: Shop) -> None:
    shop.run(BILLING, WIDER_MAIL)
    shop.rejection(WIDER_BILLING)

    declaring = replace(WIDER_BILLING, distinct_from=["mail"])
    assert "for the first time" not in shop.command(shop.build(declaring), CHECK)
    shop.finish(declaring, WIDER_MAIL)


@pytest.mark.slow
def test_a_topic_that_is_added_after_a_move_needs_no_command(shop: Shop) -> None:
    taker, payments = Code("billing", "Placed Paid"), Code("payments", "Received")
    shop.run(BILLING, Code("payments", "Paid Received"))
    shop.command(shop.build(taker), f"{shop.rejection(taker)} --split")
    shop.run(taker, payments)
    shop.finish(Code("billing", "Placed Paid Refunded"), payments)

    second = Code("billing", "Placed Paid Refunded Received:again", ["payments"])
    assert "copied its ids" in shop.command(shop.build(second), CHECK)


@pytest.mark.slow
def test_types_that_the_other_consumer_applied_are_no_longer_unknown(shop: Shop) -> None:
    shop.run(BILLING, PAYMENTS)
    shop.bench.run(
        "UPDATE inbox_group SET unknown_types = jsonb_build_object("
        "CASE consumer WHEN 'billing' THEN 'Paid' ELSE 'Placed' END, 1, 'Shipped', 1)"
    )
    merged = Code("billing", "Placed Paid")
    shop.command(shop.build(merged), shop.rejection(merged))
    assert shop.bench.query("SELECT unknown_types FROM inbox_group") == [({"Shipped": 1},)]


def test_a_split_that_an_earlier_version_stored_still_protects(shop: Shop) -> None:
    whole = Code("billing", "Placed Paid")
    shop.run(whole)
    shop.command(shop.build(PAYMENTS), f"{shop.rejection(PAYMENTS)} --split")
    shop.bench.run(
        "UPDATE inbox_group SET split_off = jsonb_build_object('payments', split_off -> 'payments' -> 0)"
        " WHERE consumer = 'billing'"
    )
    assert shop.rejection(whole).endswith("--from payments")
