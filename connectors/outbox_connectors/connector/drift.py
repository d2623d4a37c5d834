"""Detect dangerous changes that someone has made to a live connector's configuration. Performs no I/O.

The live configuration is compared with the one that `outboxctl apply` would set. Only safety-critical
properties are compared: those whose change can lose events or silently stop the pipeline. They are marked
with `protects` in `event_router.yaml`. To see every difference, use `outboxctl plan`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from outbox_connectors.connector import profile
from outbox_connectors.connector.config_view import matches
from outbox_connectors.connector.harmless_values import shown
from outbox_connectors.connector.profile import Property
from outbox_connectors.connector.record_format import router_alias
from outbox_connectors.connector.versions import FIXES_COPY_PAGES, PROVISIONING
from outbox_connectors.definition import Definition
from outbox_connectors.shared.text.masking import holds_reference

# If less than this fraction of the safety-critical properties match, assume a handwritten configuration.
OURS: Final = 0.7
# If one of these differs, the connector does not read this outbox, and nothing is reported.
_IDENTITY: Final = ("connector.class", "database.dbname")
# One of these may have been changed by hand. If both differ, the connector belongs to another pipeline.
_NAMES: Final = ("slot.name", "topic.prefix")
_INCLUDED: Final = "table.include.list"
_SKIPPED: Final = "skipped.operations"
_LIST: Final = re.compile(r"(?:schema|table|column)\.(?:include|exclude)\.list")
_NEWEST: Final = FIXES_COPY_PAGES


@dataclass(frozen=True, slots=True)
class Drift:
    """A connector property whose live value (`have`) differs from the value `apply` would set (`want`).

    A value of None means that the property is not set. Secrets are masked.
    """

    key: str
    have: str | None
    want: str | None
    routes: bool  # True if the live value drops events or sends them to the wrong topic
    why: str  # from the profile

    def __str__(self) -> str:
        return f"{self.key} is {self.have or 'absent'}, but should be {self.want or 'absent'}"


def drift(definition: Definition, live: Mapping[str, str], postgres_major: int) -> tuple[Drift, ...]:
    """Find changed connector settings that could lose events or silently stop the pipeline.

    `live` is the connector's current configuration. It is compared with the configuration that
    `outboxctl apply` would set, including the overrides in `connect.config`. Differences that affect
    the routing of events are listed first.

    Two kinds of value are never reported:

    - A value that `apply` would set for the oldest or the newest supported Debezium version.
    - A `${provider:...}` reference, because only a Connect worker can resolve it.

    If the configurations are very different, the connector is assumed not to have been created by
    `apply`, and the result is empty.
    """
    definition = profile.on_brokers(definition, profile.brokers_assumed_by(definition, live))
    renderings = [
        profile.render(definition, debezium=version, postgres_major=postgres_major)
        for version in (PROVISIONING.debezium, _NEWEST)
    ]
    wanted = renderings[0]
    protecting = _protected_properties(definition, wanted)

    if any(live.get(key) != wanted.get(key) for key in _IDENTITY):
        return ()
    if all(live.get(key) != wanted.get(key) for key in _NAMES):
        return ()

    differing = []
    for key in protecting:
        if all(live.get(key) != rendered.get(key) for rendered in renderings):
            differing.append(key)
    if len(differing) > (1 - OURS) * len(protecting):
        return ()

    differences = [
        *_property_drifts(definition, live, wanted, differing, protecting),
        *_filter_drifts(live, wanted),
    ]
    return tuple(sorted(differences, key=lambda difference: not difference.routes))


def _protected_properties(definition: Definition, wanted: Mapping[str, str]) -> dict[str, Property]:
    """Return the connector properties to check for drift, keyed by name.

    Only properties that have a `protects` entry in `event_router.yaml` are checked. Normally, a
    property must also appear in `wanted`, the expected configuration. This second condition does not
    apply to an adopted connector or a custom record format, which may rely on a property being unset.
    """
    router = f"transforms.{router_alias(wanted)}."
    by_key = {
        prop.key.replace("transforms.outbox.", router): prop for prop in profile.properties() if prop.protects
    }
    includes_unset = not definition.ownership.all_ours
    return {key: prop for key, prop in by_key.items() if includes_unset or key in wanted}


def _property_drifts(
    definition: Definition,
    live: Mapping[str, str],
    wanted: Mapping[str, str],
    differing: list[str],
    protecting: Mapping[str, Property],
) -> Iterator[Drift]:
    """Yield a Drift for each key in `differing`, unless its live value is a reference.

    `event_router.yaml` determines whether a drift misroutes events (`routes`). Two cases are never treated as
    misrouting: an include list that still matches the outbox, and, on an adopted connector, the properties
    that `_corrected_by_adoption` returns.
    """
    harmless = () if definition.ownership.our_connector else _corrected_by_adoption(differing, live)
    for key in differing:
        have = live.get(key)
        if have is not None and holds_reference(have):
            continue

        routes = protecting[key].routes
        if key == _INCLUDED and have and _includes(have, str(definition.outbox.table)):
            routes = False  # the list still includes the outbox, along with other tables
        if key in harmless:
            routes = False
        yield Drift(key, _shown(key, have), _shown(key, wanted.get(key)), routes, protecting[key].why)


def _corrected_by_adoption(keys: list[str], live: Mapping[str, str]) -> tuple[str, ...]:
    """Return the predicate properties among `keys`, if the live connector has no predicate at all.

    On an adopted connector, a missing predicate does not misroute events, because every row is routed.
    `apply` adds the predicate along with the heartbeats.
    """
    routes_all = not any("predicate" in key for key in live)
    return tuple(key for key in keys if routes_all and "predicate" in key)


def _filter_drifts(live: Mapping[str, str], wanted: Mapping[str, str]) -> Iterator[Drift]:
    """Yield a Drift for skipped inserts, and for each include or exclude list that `apply` does not set."""
    if "c" in (skipped := live.get(_SKIPPED, "")).lower().replace(" ", "").split(","):
        yield Drift(_SKIPPED, skipped, wanted.get(_SKIPPED), True, "Every event is an insert.")

    for key, value in live.items():
        if _LIST.fullmatch(key) and key not in wanted and value.strip():
            yield Drift(
                key, value, None, True, "This list can exclude the outbox table or one of its columns."
            )


def _includes(patterns: str, table: str) -> bool:
    """Return whether one of the comma-separated Java `patterns` is known to match `table`."""
    return any(matches(f"(?i){entry.strip()}", table) for entry in patterns.split(",") if entry.strip())


def _shown(key: str, value: str | None) -> str | None:
    return None if value is None else shown(key, value)
