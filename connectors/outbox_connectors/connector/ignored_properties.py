"""The properties that have no effect on a connector, because neither Debezium nor Connect reads them.

`checks` reports them, and they never keep a command from reproducing the connector's records.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum, auto
from functools import cache
from typing import Final

from outbox_connectors.connector import profile
from outbox_connectors.connector.config_view import View
from outbox_connectors.connector.record_format import CONVERTER_KEYS
from outbox_connectors.connector.versions import Version

# old property -> (release, replacement); the replacement is empty if there is none
RENAMED: Final[dict[str, tuple[str, str]]] = {
    "database.server.name": ("2.0", "topic.prefix"),
    "table.whitelist": ("2.0", "table.include.list"),
    "table.blacklist": ("2.0", "table.exclude.list"),
    "schema.whitelist": ("2.0", "schema.include.list"),
    "schema.blacklist": ("2.0", "schema.exclude.list"),
    "column.whitelist": ("2.0", "column.include.list"),
    "column.blacklist": ("2.0", "column.exclude.list"),
    "slot.drop_on_stop": ("2.0", "slot.drop.on.stop"),
    "event.deserialization.failure.handling.mode": ("2.0", "event.processing.failure.handling.mode"),
    "toasted.value.placeholder": ("2.0", "unavailable.value.placeholder"),
    "transaction.topic": ("2.0", "topic.transaction"),
    "sanitize.field.names": ("2.2", "field.name.adjustment.mode"),
    "source.struct.version": ("2.0", ""),
    "snapshot.custom.class": ("2.6", "snapshot.mode.custom.name"),
}
ROUTER_RENAMED: Final[dict[str, tuple[str, str]]] = {
    "debezium.expand.json.payload": ("2.0", "table.expand.json.payload"),
    "debezium.op.invalid.behavior": ("2.0", "table.op.invalid.behavior"),
    "table.field.event.payload.id": ("2.0", "table.field.event.key"),
    "table.field.payload": ("2.0", "table.field.event.payload"),
    "table.field.payload.id": ("2.0", "table.field.event.key"),
    "table.field.schema.version": ("2.0", "table.field.event.schema.version"),
}
ROUTER_KEYS: Final = frozenset(
    (
        "type",
        "predicate",
        "negate",
        "plugin.version",
        "table.field.event.id",
        "table.field.event.key",
        "table.field.event.type",
        "table.field.event.payload",
        "table.field.event.timestamp",
        "table.field.event.schema.version",
        "table.fields.additional.placement",
        "table.field.additional.missing",
        "table.fields.additional.error.on.missing",
        "table.op.invalid.behavior",
        "table.expand.json.payload",
        "table.json.payload.null.behavior",
        "table.json.payload.empty.array.behavior",
        "route.by.field",
        "route.topic.regex",
        "route.topic.replacement",
        "route.tombstone.on.empty.payload",
        "tracing.span.context.field",
        "tracing.span.context.format",
        "tracing.operation.name",
        "tracing.with.context.field.only",
    )
)
# These configure a worker, a sink connector, or a Debezium connector for another database.
_OF_OTHERS: Final = re.compile(
    r"""bootstrap\.servers | group\.id | plugin\.path | listeners | rest\..+ | config\.providers(\..+)?
      | (config|offset|status)\.storage\..+ | internal\.(key|value)\.converter(\..+)? | schemas\.enable
      | (producer|consumer|admin)\.(?!override\.).+ | topics(\.regex)? | schema\.history\.internal(\..+)?""",
    re.VERBOSE,
)


class WhyIgnored(Enum):
    """Why a property has no effect."""

    RENAMED = auto()
    NO_ROUTER_OPTION = auto()
    WITHOUT_PREFIX = auto()  # an option of the Event Router
    WITHOUT_CONVERTER = auto()  # Connect uses the worker's converter, with the worker's options
    MISSPELT = auto()
    OF_OTHERS = auto()


@dataclass(frozen=True, slots=True)
class Ignored:
    """A property without effect. `instead` names the property that was probably meant, or that is missing."""

    key: str
    why: WhyIgnored
    instead: str = ""
    since: str = ""  # the release that has renamed it


def find(view: View) -> Iterator[Ignored]:
    """Yield the properties that have no effect. An unknown version counts as the newest."""
    prefixes = [f"transforms.{alias}." for alias in view.routers]
    for key in view.config:
        if prefix := next(filter(key.startswith, prefixes), ""):
            yield from _of_router(view, prefix, key.removeprefix(prefix))
        elif not key.startswith(("transforms.", "predicates.", "topic.creation.")):
            yield from _of_connector(view, key, next(iter(prefixes), ""))


def _of_router(view: View, prefix: str, option: str) -> Iterator[Ignored]:
    if option in ROUTER_RENAMED:
        release, new = ROUTER_RENAMED[option]
        if not view.older_than(Version.parse(release)):
            yield Ignored(prefix + option, WhyIgnored.RENAMED, prefix + new, release)
    elif option not in ROUTER_KEYS:
        yield Ignored(prefix + option, WhyIgnored.NO_ROUTER_OPTION)


def _of_connector(view: View, key: str, router_prefix: str) -> Iterator[Ignored]:
    converter = next((name for name in CONVERTER_KEYS if key.startswith(f"{name}.")), "")
    option = ROUTER_RENAMED[key][1] if key in ROUTER_RENAMED else key

    if key in RENAMED:
        release, new = RENAMED[key]
        if not view.older_than(Version.parse(release)):
            yield Ignored(key, WhyIgnored.RENAMED, new, release)
    elif router_prefix and option in ROUTER_KEYS and "." in option:
        yield Ignored(key, WhyIgnored.WITHOUT_PREFIX, router_prefix + option)
    elif converter and converter not in view.config:
        yield Ignored(key, WhyIgnored.WITHOUT_CONVERTER, converter)
    elif _OF_OTHERS.fullmatch(key):
        yield Ignored(key, WhyIgnored.OF_OTHERS)
    elif key not in _known().values() and (twin := _known().get(_letters(key))):
        yield Ignored(key, WhyIgnored.MISSPELT, twin)


@cache
def _known() -> dict[str, str]:
    return {_letters(prop.key): prop.key for prop in profile.properties()}


def _letters(key: str) -> str:
    """Reduce a property name to a form that ignores case, punctuation and plurals, to detect typos."""
    return re.sub(r"[^a-z]", "", key.lower()).replace("s", "")
