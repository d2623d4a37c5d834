"""Every way to rearrange handlers among consumers, judged by a ledger of the events and their effects."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

import pytest

from fixtures.consumer import Bench, running
from outbox_consumers.errors import RenamedConsumer
from support.named_application import ApplicationCommands
from support.releases import CHECK, Code, Shop
from support.waiting import until


@pytest.fixture
def shop(bench: Bench, on_app: ApplicationCommands) -> Shop:
    return Shop.on(bench, on_app)


@dataclass(frozen=True, slots=True)
class Change:
    """The consumers before and after a change. The first one of `after` is the one that gets new events."""

    before: Sequence[Code]
    after: Sequence[Code]
    commands: int = 0  # how often `inbox rename` is needed
    between: Sequence[Sequence[Code]] = ()  # further deployments
    upgrade: str = ""  # a statement that leaves the inbox as an earlier version would


BILLING: Final = Code("billing", "Placed")
WIDER_BILLING: Final = Code("billing", "Placed Received")
PAYMENTS: Final = Code("payments", "Paid")
MAIL: Final = Code("mail", "Placed:mail")
WIDER_MAIL: Final = Code("mail", "Placed:mail Received:mail")
CHANGES: Final = {
    "rename": Change([BILLING], [Code("invoicing", "Placed")], commands=1),
    "split": Change([Code("billing", "Placed Paid")], [PAYMENTS, BILLING], commands=1),
    "merge": Change([BILLING, Code("payments", "Received")], [WIDER_BILLING], commands=1),
    "merge within a topic": Change([BILLING, PAYMENTS], [Code("billing", "Placed Paid")], commands=1),
    "merge under a new name": Change([BILLING, PAYMENTS], [Code("shop", "Placed Paid")], commands=2),
    "merge three": Change(
        [BILLING, Code("payments", "Paid Received"), Code("shipping", "Shipped")],
        [Code("billing", "Placed Paid Received Shipped")],
        commands=2,
    ),
    "merge after a handler was removed": Change(
        [BILLING, Code("payments", "Paid Shipped")],
        [Code("billing", "Placed Paid Shipped")],
        commands=1,
        between=[[BILLING, PAYMENTS]],
    ),
    "move a handler": Change(
        [BILLING, Code("payments", "Paid Shipped")], [Code("billing", "Placed Shipped"), PAYMENTS], commands=1
    ),
    "move a handler that was already removed": Change(
        [BILLING, Code("payments", "Paid Shipped")],
        [Code("billing", "Placed Shipped"), PAYMENTS],
        commands=1,
        between=[[BILLING, PAYMENTS]],
    ),
    "move a topic": Change(
        [BILLING, Code("payments", "Paid Received")], [WIDER_BILLING, PAYMENTS], commands=1
    ),
    "move handlers between consumers that have a type in common": Change(
        [BILLING, Code("mail", "Placed:mail Shipped Received")],
        [Code("billing", "Placed Shipped Received"), MAIL],
        commands=1,
    ),
    "move a topic's handler to a consumer that has a type in common": Change(
        [Code("billing", "Placed Received Refunded"), MAIL],
        [replace(MAIL, handlers="Placed:mail Received"), Code("billing", "Placed Refunded")],
        commands=1,
    ),
    "unchanged": Change([BILLING, MAIL], [BILLING, MAIL]),
    "rolling deployment": Change(
        [BILLING, MAIL], [WIDER_BILLING, MAIL], between=[[WIDER_BILLING, BILLING], [BILLING]]
    ),
    "rollback": Change([WIDER_BILLING, WIDER_MAIL], [WIDER_BILLING, WIDER_MAIL], between=[[BILLING]]),
    "upgrade": Change(
        [BILLING, MAIL], [MAIL, BILLING], upgrade="UPDATE inbox_group SET handler_history = NULL"
    ),
    "a second handler for a type": Change([BILLING, WIDER_MAIL], [WIDER_BILLING, WIDER_MAIL]),
    "two handlers for a type in one release": Change([BILLING, MAIL], [WIDER_MAIL, WIDER_BILLING]),
    "move a handler, and add a topic for another": Change(
        [BILLING, Code("payments", "Paid Received")],
        [Code("billing", "Placed Paid Refunded"), Code("payments", "Received")],
        commands=1,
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
def test_moving_handlers_between_consumers_does_not_repeat_or_skip_events(
    shop: Shop, name: str, ahead: int
) -> None:
    change = CHANGES[name]
    shop.send(failing=bool(change.commands))
    shop.run(*change.before)
    shop.run(change.before[ahead])
    for deployment in change.between:
        shop.run(*deployment)
    if change.upgrade:
        shop.bench.run(change.upgrade)
    shop.send()

    for _ in range(change.commands):
        shop.take_over(change.after[0], change.after)
    shop.finish(*change.after)


@pytest.mark.slow
@pytest.mark.parametrize("together", [True, False], ids=["one program", "two programs"])
@pytest.mark.parametrize(
    "name",
    [
        "merge within a topic",
        "move a handler",
        "move a topic",
        "move handlers between consumers that have a type in common",
    ],
)
def test_moving_a_handler_back_to_its_old_consumer_requires_moving_its_inbox_rows_back(
    shop: Shop, name: str, together: bool
) -> None:
    change = CHANGES[name]
    taker, giver = change.before
    before, after = (change.before, change.after) if together else ((), ())
    shop.send(failing=True)
    shop.run(taker, giver)
    shop.take_over(change.after[0], after)

    with pytest.raises(RenamedConsumer, match="would skip them"):
        shop.build(taker, before).run()
    shop.run(change.after[0], program=change.after)
    shop.rejection(giver, before)  # its deployment has failed
    shop.run(*change.after)

    # The consumer that had taken the events over is rolled back first, and skips some of them.
    shop.run(taker, program=before)
    shop.take_over(giver, before)
    shop.run(taker, giver)

    shop.take_over(change.after[0], after)
    shop.finish(*change.after)


@pytest.mark.slow
def test_moving_a_handler_to_another_consumer_can_be_undone_before_the_deployment(shop: Shop) -> None:
    change = CHANGES["move a handler"]
    shop.run(*change.before)
    shop.take_over(change.after[0], change.after)
    shop.send()
    shop.take_over(change.before[1], change.before)
    shop.finish(*change.before)


@pytest.mark.slow
@pytest.mark.parametrize("has_started", [False, True])
def test_a_handler_added_after_an_undone_move_starts_at_the_offsets_that_the_move_left(
    shop: Shop, has_started: bool
) -> None:
    payments, taker = Code("payments", "Received"), Code("mail", "Placed:mail Received")
    shop.run(payments, MAIL)
    shop.take_over(taker)
    if has_started:
        shop.run(taker)
    before_the_start = shop.expected([Code("mail", "Received:mail")])

    shop.take_over(payments, [MAIL])
    shop.run(payments, MAIL)
    shop.finish(payments, WIDER_MAIL, without=before_the_start)


@pytest.mark.slow
def test_a_consumer_starts_after_its_handler_has_moved_to_another_consumer(shop: Shop) -> None:
    wider, refunds = Code("billing", "Placed Refunded"), Code("refunds", "Refunded")
    shop.run(wider)
    for taker in (refunds, wider, refunds):
        shop.take_over(taker, [BILLING])
    shop.finish(BILLING, refunds)


@pytest.mark.slow
def test_letting_two_consumers_share_one_event_type_does_not_allow_sharing_others(shop: Shop) -> None:
    mail = Code("mail", "Placed:mail Shipped", {"Placed": ["billing"]})
    billing = Code("billing", "Placed", {"Placed": ["mail"]})
    shop.run(mail)
    shop.run(billing)

    taker = replace(billing, handlers="Placed Shipped")
    shop.take_over(taker)
    shop.run(taker)
    assert shop.rejection(mail).endswith("--from billing --split")
    shop.finish(taker, replace(mail, handlers="Placed:mail"))


@pytest.mark.slow
def test_a_second_consumer_of_an_event_type_is_rejected_if_it_could_be_a_renamed_one(shop: Shop) -> None:
    shop.run(BILLING)

    def message(code: Code, *program: Code) -> list[str]:
        shop.rejection(code, program)
        text: str = shop.command.document(shop.build(code, program), CHECK, 5)["name"]["message"]
        return text.splitlines()

    _, importing, declaring, renaming, _ = message(MAIL)
    assert "import it" in importing
    assert 'distinct_from=["billing"]' in declaring
    assert "if billing was renamed" in renaming

    problem, _, moving = message(Code("mail", "Placed"), BILLING)
    assert "uses the same function" in problem
    assert "were moved" in moving
    assert "no longer handles them" in message(MAIL, Code("billing", "Paid"))[0]

    shop.run(MAIL, program=[BILLING])
    shop.run(MAIL)  # the rule applies only the first time
    shop.finish(BILLING, MAIL)


@pytest.mark.slow
def test_new_consumer_must_opt_in_to_handle_the_event_type_of_a_retired_consumer(shop: Shop) -> None:
    shop.run(BILLING)
    retired = set(shop.effects())
    shop.rejection(MAIL)
    shop.run(replace(MAIL, distinct_from={"Placed": ["billing"]}))
    assert shop.effects().keys() == retired | shop.expected([MAIL])


@pytest.mark.slow
def test_a_new_consumer_reports_how_many_old_events_it_will_handle(
    shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "outbox_consumers")
    shop.run(BILLING)

    def old_events(code: Code) -> int:
        return int(shop.command.document(shop.build(code, [BILLING]), CHECK)["old_events"])

    assert [old_events(code) for code in (BILLING, MAIL, replace(MAIL, start="latest"))] == [0, 9, 0]
    assert "up to 9 old events" in shop.command(shop.build(MAIL, [BILLING]), CHECK)
    for _ in range(2):
        shop.run(MAIL, program=[BILLING])
    assert caplog.text.count("old events") == caplog.text.count("up to 9 old events") == 1


@pytest.mark.slow
def test_splitting_a_consumer_transfers_only_the_moved_handlers(shop: Shop) -> None:
    shop.run(BILLING, Code("payments", "Paid Shipped"))
    before_the_start = shop.expected([Code("billing", "Paid:billing")])
    shop.run(Code("payments", "Paid Shipped"))

    release = [Code("billing", "Placed Shipped Paid:billing"), PAYMENTS]
    step = shop.rejection(release[0], release)
    assert "takes over Shipped from" in shop.command(shop.build(release[0], release), step)
    assert "already taken over" in shop.command(shop.build(release[0], release), f"{step} --yes")
    shop.finish(*release, without=before_the_start)


@pytest.mark.slow
@pytest.mark.parametrize("when", ["in the same release", "later"])
def test_moving_a_handler_between_consumers_does_not_hide_old_events_from_other_handlers(
    shop: Shop, when: str
) -> None:
    giver = Code("payments", "Paid Received")
    shop.run(BILLING, Code("payments", "Paid Shipped Received"))

    widest = Code("billing", "Placed Shipped Paid:billing Received:billing")
    taker = Code("billing", "Placed Shipped") if when == "later" else widest
    shop.take_over(taker, [giver])
    shop.run(taker, giver)
    shop.command(shop.build(widest), "rewind billing:app --to 2020-01-01")
    shop.finish(widest, giver)


@pytest.mark.slow
@pytest.mark.parametrize("receiver", ["existing", "new", "renamed"])
def test_moving_a_handler_to_a_consumer_is_refused_if_a_new_handler_would_get_old_events(
    shop: Shop, receiver: str
) -> None:
    others = [Code("shipping", "Received")] if receiver == "new" else []
    shop.run(Code("shipping", "Shipped Received" if others else "Shipped"))
    shop.send()
    if receiver == "existing":
        shop.run(Code("mail", "Paid"))
    else:
        shop.send()

    own = "Paid " if receiver == "existing" else ""
    final = Code("mail", f"{own}Shipped Placed:mail", start="latest")
    assert "add it in a later release" in shop.take_over(final, others, exit_code=7)

    first = replace(final, handlers=f"{own}Shipped")
    shop.take_over(first, others)
    shop.run(first)
    shop.finish(final, *others, without=shop.expected([MAIL]))


@pytest.mark.slow
def test_inbox_rows_of_a_removed_handler_do_not_make_a_moved_handler_skip_events(shop: Shop) -> None:
    mail = Code("mail", "Placed:mail Received")
    shop.run(Code("billing", "Placed Paid"), mail)
    shop.run(Code("billing", "Placed Paid"))
    shop.run(Code("billing", "Paid"))
    shop.bench.run("DELETE FROM effect WHERE consumer = 'Placed'")

    release = [Code("billing", "Paid Placed:mail"), Code("mail", "Received")]
    shop.command(shop.build(release[0], release), "inbox rename billing:app --from mail --split")
    shop.finish(*release)


@pytest.mark.slow
def test_moving_a_handler_to_a_consumer_applies_no_events_from_before_its_start_offset(shop: Shop) -> None:
    mail = Code("mail", "Paid:mail", start="latest")
    shop.run(Code("billing", "Placed Shipped"))
    before_the_start = shop.expected([mail])
    shop.run(mail, Code("billing", "Placed Shipped"))
    shop.run(mail, BILLING)

    wider = replace(mail, handlers="Paid:mail Shipped")
    shop.take_over(wider)
    shop.finish(wider, BILLING, without=before_the_start)


@pytest.mark.slow
@pytest.mark.parametrize("choice", ["catch up", "rewind", "declare"])
@pytest.mark.parametrize("late", ["consumer", "handler"])
def test_merging_consumers_is_refused_if_a_handler_would_get_events_from_before_its_start(
    shop: Shop, late: str, choice: str
) -> None:
    shipping, mail = Code("shipping", "Shipped"), Code("mail", "Paid Placed:mail", start="latest")
    shop.run(shipping, *([replace(mail, handlers="Paid", start="earliest")] if late == "handler" else []))
    applied = shop.expected([shipping])
    shop.send()
    if late == "handler":
        shop.run(replace(mail, handlers="Paid"))
    else:
        shop.send()
    old = shop.expected([mail if late == "consumer" else MAIL])
    unapplied = shop.expected([shipping]) - applied
    shop.run(mail)

    merged = replace(mail, handlers="Paid Placed:mail Shipped")
    step = shop.rejection(merged)
    for options in ("--dry-run", "--yes"):
        assert "before the start of their handler" in shop.command(shop.build(merged), f"{step} {options}", 7)

    if choice == "declare":
        skipped = shop.expected([shipping]) - applied
        shop.finish(replace(merged, distinct_from={"Shipped": ["shipping"]}), without=old | skipped)
        return

    if choice == "catch up":
        shop.run(shipping)
    else:
        shop.command(shop.build(mail), "rewind billing:app --to 2020-01-01 --yes")
    shop.command(shop.build(merged), step)
    shop.finish(merged, without=old if choice == "catch up" else ())
    assert unapplied <= shop.effects().keys()


@pytest.mark.slow
def test_merging_consumers_does_not_apply_events_from_before_their_start_offsets(shop: Shop) -> None:
    mail, merged = Code("mail", "Paid", start="latest"), Code("billing", "Placed Paid")
    shop.run(BILLING)
    shop.send()
    before_the_start = shop.expected([mail])
    shop.run(mail)

    assert "3 old events (Paid from" in shop.take_over(merged, exit_code=7)
    shop.run(BILLING)
    shop.take_over(merged)
    shop.finish(merged, without=before_the_start)


@pytest.mark.slow
def test_consumers_of_the_same_event_type_can_be_merged_only_when_both_are_caught_up(shop: Shop) -> None:
    mail = Code("mail", "Placed:mail Received", {"Placed": ["billing"], "Received": ["billing"]})
    merged = Code("billing", "Placed Placed:mail Received")
    shop.run(BILLING, mail)
    shop.run(mail)

    merge = shop.rejection(merged).removesuffix(" --split")
    assert "applied by only one of the two" in shop.command(shop.build(merged), merge, 2)

    with running(shop.build(BILLING)):
        until(lambda: "only one" not in shop.command(shop.build(merged), f"{merge} --dry-run"))
    shop.command(shop.build(merged), merge)
    shop.finish(merged)
    assert shop.rejection(mail).endswith("--from billing --split"), "its declaration must not let it start"


@pytest.mark.slow
def test_merging_consumers_keeps_pending_events_that_only_a_removed_handler_had_applied(shop: Shop) -> None:
    mail = Code("mail", "Placed:mail Received")
    shop.run(mail)
    shop.failing.update(event_id for event_id, _ in shop.sent)
    shop.run(BILLING, program=[mail])
    shop.run(mail)
    mails = shop.expected([MAIL])
    shop.run(replace(mail, handlers="Received"))

    shop.take_over(WIDER_BILLING)
    assert {key for key in shop.effects() if key[1] == "Placed:mail"} == mails
    shop.bench.run("DELETE FROM effect WHERE consumer = 'Placed:mail'")
    shop.finish(WIDER_BILLING)


@pytest.mark.slow
def test_merging_consumers_does_not_reread_a_topic_that_was_unsubscribed_earlier(shop: Shop) -> None:
    mail, payments = Code("mail", "Shipped", start="latest"), Code("payments", "Received")
    shop.run(Code("payments", "Paid Received"))
    shop.run(payments)
    before_the_start = shop.expected([mail])
    shop.run(mail, payments)

    merged = replace(mail, handlers="Shipped Received")
    shop.take_over(merged)
    shop.bench.run("DELETE FROM effect WHERE consumer = 'Paid'")
    shop.finish(merged, without=before_the_start)

    ((starts,),) = shop.bench.query("SELECT starts -> %s::text -> 1 FROM inbox_group", shop.bench.topic)
    assert starts == [0, 0, 0], "the audit would pass over the other name's early events"


@pytest.mark.slow
@pytest.mark.parametrize("then", ["back", "merge"])
def test_moving_a_handler_twice_applies_each_event_once(shop: Shop, then: str) -> None:
    first, third = Code("billing", "Placed Shipped"), Code("ledger", "Received Shipped")
    shop.run(first, PAYMENTS, Code("ledger", "Received"))
    for taker in (Code("payments", "Paid Shipped"), third):
        shop.take_over(taker)
        shop.run(BILLING, taker)

    last = first if then == "back" else Code("ledger", "Placed Received Shipped")
    shop.take_over(last)
    shop.finish(last, PAYMENTS, *([Code("ledger", "Received")] if then == "back" else []))


@pytest.mark.slow
def test_consumers_may_handle_the_same_event_type_if_it_comes_from_different_topics(shop: Shop) -> None:
    """After the move, payments no longer has a handler for Paid from the topic of payments."""
    taker, payments = Code("billing", "Placed Paid"), Code("payments", "Received")
    shop.run(BILLING, Code("payments", "Paid Received"))
    shop.take_over(taker)
    shop.run(taker, payments)
    shop.finish(
        Code("billing", "Placed Paid Refunded"), payments, Code("ledger", "Paid:ledger Received:ledger")
    )


@pytest.mark.slow
def test_merged_consumer_no_longer_lists_event_types_as_unknown_if_it_handles_them(shop: Shop) -> None:
    shop.run(BILLING, PAYMENTS)
    shop.bench.run(
        "UPDATE inbox_group SET unknown_types = jsonb_build_object("
        "CASE consumer WHEN 'billing' THEN 'Paid' ELSE 'Placed' END, 1, 'Shipped', 1)"
    )
    shop.take_over(Code("billing", "Placed Paid"))
    assert shop.bench.query("SELECT unknown_types FROM inbox_group") == [({"Shipped": 1},)]
