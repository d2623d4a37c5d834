"""Java's regular expressions keep their meaning in Python."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from outbox_connectors.checks import check
from outbox_connectors.connector.config_view import matches
from outbox_connectors.connector.record_format import REGEX_ROUTER, ROUTER
from outbox_connectors.connector.topic_routes import replaced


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


ROUTES = [
    (r"srv\.(order|order_item)", "cdc.$1.v1", "srv.order_item"),
    ("(?<routedByValue>.*)", "outbox.event.${routedByValue}", "order"),
    ("(?<routedByValue>.*)", "outbox.event.$${routedByValue}", "order"),
    ("(?<routedByValue>.*)", "${routed_by}", "order"),
    ("(?<routedByValue>.*)", "${other}", "order"),
    ("(.*)", "$10.$01.$0", "order"),
    ("(.*)", "$2", "order"),
    ("(.*)", r"a\.\$1", "order"),
    ("(.*)", "a\\", "order"),
    ("(.*)", "a$", "order"),
    ("(a)?(.*?)", "$1-$2-", "order"),
    ("ord", "$", "order"),
]
# What RegexRouter.apply does, for each three arguments.
JAVA = """class Route { public static void main(String[] given) { for (int i = 0; i < given.length; i += 3) {
    var matcher = java.util.regex.Pattern.compile(given[i]).matcher(given[i + 2]);
    try { System.out.println(matcher.matches() ? matcher.replaceFirst(given[i + 1]) : given[i + 2]); }
    catch (RuntimeException error) { System.out.println("None"); }
}}}"""


@pytest.mark.slow
def test_a_route_gives_the_same_topic_as_in_java(tmp_path: Path) -> None:
    (tmp_path / "Route.java").write_text(JAVA, "utf-8")
    arguments = [argument for route in ROUTES for argument in route]
    in_java = subprocess.check_output(["java", tmp_path / "Route.java", *arguments], text=True)
    assert [str(replaced(*route)) for route in ROUTES] == in_java.splitlines()


@pytest.mark.parametrize(
    ("replacement", "fails"),
    [("a.$1", False), ("a.$$1", True), ("a.$2", True), ("a/$1", True), (r"a\.$1", False)],
)
@pytest.mark.parametrize(
    ("kind", "options"),
    [(ROUTER, ("route.topic.regex", "route.topic.replacement")), (REGEX_ROUTER, ("regex", "replacement"))],
)
def test_a_route_that_fails_the_task_is_named(
    kind: str, options: tuple[str, str], replacement: str, fails: bool
) -> None:
    pattern_key, replacement_key = (f"transforms.r.{option}" for option in options)
    config = {"transforms": "r", "transforms.r.type": kind, pattern_key: "(.*)", replacement_key: replacement}
    found = [one for one in check(config) if one.code == "route_regex"]
    assert [(one.severity, replacement_key in one.cause) for one in found] == [("critical", True)] * fails
