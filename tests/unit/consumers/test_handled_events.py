"""Which handlers a consumer has, and when two handlers are the same function."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial, wraps
from typing import Any

import pytest

from outbox_consumers import Consumer, DurableInbox
from outbox_consumers.errors import UsageError
from outbox_consumers.names.handled_events import describe_events, find_defined, is_same_function

KAFKA = {"bootstrap.servers": "unused"}


def notify(conn: object, event: object, channel: str = "mail") -> None:
    pass


def notifying(channel: str) -> Callable[..., None]:
    return lambda conn, event: notify(conn, event, channel)


def decorated(function: Callable[..., None]) -> Callable[..., None]:
    return wraps(function)(lambda conn, event: function(conn, event))


class Notifier:
    @decorated
    def notify(self, event: object) -> None:
        pass


NOTIFIER = Notifier()


@pytest.mark.parametrize(
    ("one", "other", "is_same"),
    [
        (notify, notify, True),
        (decorated(notify), decorated(notify), True),
        (partial(notify, channel="sms"), partial(notify, channel="sms"), True),
        (NOTIFIER.notify, NOTIFIER.notify, True),
        (decorated(notify), decorated(notifying("sms")), False),
        (notifying("mail"), notifying("sms"), False),
        (partial(notify, channel="mail"), partial(notify, channel="sms"), False),
        (NOTIFIER.notify, Notifier().notify, False),
    ],
)
def test_wrapped_partial_and_bound_handlers_count_as_the_same_if_they_share_a_function(
    one: Callable[..., None], other: Callable[..., None], is_same: bool
) -> None:
    assert is_same_function(one, other) is is_same


@pytest.mark.parametrize("application", [Consumer, DurableInbox])
def test_handlers_of_a_consumer_can_be_found_by_name_after_its_last_reference_is_dropped(
    application: type[Consumer | DurableInbox],
) -> None:
    application("mail", kafka=KAFKA, dsn="", topics=["^shop[.]"]).handler("Placed")(notify)

    (handled,) = find_defined("mail")
    route = handled.find("shop.order", "Placed")
    assert route is not None
    assert route.function is notify
    assert handled.find("stock.order", "Placed") is None
    assert describe_events(handled.pairs(["shop.order", "stock.order"])) == "Placed from shop.order"


@pytest.mark.parametrize("names", ["billing", None, [1], [["billing"]]])
@pytest.mark.parametrize("decorator", ["handler", "batch_handler"])
def test_handler_option_distinct_from_must_be_a_list_of_consumer_names(names: Any, decorator: str) -> None:
    app = Consumer("mail", kafka=KAFKA, dsn="", topics=["orders"])
    with pytest.raises(UsageError, match="must be a list of consumer names"):
        getattr(app, decorator)("Placed", distinct_from=names)(notify)
