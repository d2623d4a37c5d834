"""Java's regular expressions keep their meaning in Python."""

from __future__ import annotations

import pytest

from outbox_connectors.connector.config_view import matches


@pytest.mark.parametrize(
    ("pattern", "text", "expected"),
    [
        ("(?<routedByValue>.*)", "order", True),
        (".*(?<!_history)", "outbox", True),
        (".*(?<!_history)", "outbox_history", False),
        ("(?<name>.*)(?<=box)", "outbox", True),
        (r"\Qshop.orders\E_\d+", "shop.orders_1", True),
        (r"\Qshop.orders", "shop_orders", False),
    ],
)
def test_java_named_groups_lookbehinds_and_quoting_match_correctly_in_python(
    pattern: str, text: str, expected: bool
) -> None:
    assert matches(pattern, text) is expected
