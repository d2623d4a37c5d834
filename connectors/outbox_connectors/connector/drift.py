"""Detect safety-critical differences between a live connector and the configuration that `apply` renders.

`event_router.yaml` marks safety-critical properties with `protects`. It adds `routes` if a property also
determines which rows are published, and to which topic. Unlike `plan`, which shows every difference, this
module reports only differences that can lose events or silently stop the pipeline. It performs no I/O.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from outbox_connectors import profile
from outbox_connectors.connector.java_patterns import matches
from outbox_connectors.definition import Definition
from outbox_connectors.profile import FIXES_COPY_PAGES, OLDEST, Property
from outbox_connectors.record_format import router_alias
from outbox_connectors.text.masking import holds_reference, shown

# If less than this fraction of the safety-critical properties match, assume a handwritten configuration.
OURS: Final = 0.7
# If one of these differs, the connector does not read this outbox, and nothing is reported.
_IDENTITY: Final = ("connector.class", "database.dbname")
# One of these may have been changed by hand. If both differ, the connector belongs to another pipeline.
_NAMES: Final = ("slot.name", "topic.prefix")
_INCLUDED: Final = "table.include.list"
_LIST: Final = re.compile(r"(?:schema|table|column)\.(?:include|exclude)\.list")
_ERROR_HANDLING: Final = ("event.converting.failure.handling.mode", "event.processing.failure.handling.mode")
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
        return f"{self.key} is {self.have or 'absent'}, the definition's is {self.want or 'absent'}"


def drift(definition: Definition, live: Mapping[str, str], postgres_major: int) -> tuple[Drift, ...]:
    """Return the safety-critical properties in which a live connector differs from its definition.

    Properties that affect routing come first. The result is empty for a connector that `apply` did not
    create. A value is accepted if it matches the configuration rendered for either the oldest or the newest
    Debezium version, including `connect.config` overrides. `${provider:...}` references are skipped, because
    only a worker can resolve them.
    """
    renderings = [
        profile.render(definition, debezium=version, postgres_major=postgres_major)
        for version in (OLDEST, _NEWEST)
    ]
    wanted = renderings[0]
    protecting = _protecting(definition, wanted)
    if any(live.get(key) != wanted.get(key) for key in _IDENTITY):
        return ()
    if all(live.get(key) != wanted.get(key) for key in _NAMES):
        return ()
    differing = [
        key for key in protecting if all(live.get(key) != rendered.get(key) for rendered in renderings)
    ]
    if len(differing) > (1 - OURS) * len(protecting):
        return ()
    found = [*_changed(definition, live, wanted, differing, protecting), *_lists(live, wanted)]
    return tuple(sorted(found, key=lambda one: not one.routes))


def _protecting(definition: Definition, wanted: Mapping[str, str]) -> dict[str, Property]:
    """Return the safety-critical properties to compare with the live connector, keyed by name.

    Normally only properties that `wanted` sets are returned. If the connector was taken over with `outboxctl
    adopt`, or uses custom columns or a custom record format, all of them are returned, because such a
    connector may rely on a default.
    """
    router = f"transforms.{router_alias(wanted)}."
    known = {p.key.replace("transforms.outbox.", router): p for p in profile.properties() if p.protects}
    defaults = definition.connect.adopted or not definition.follows_contract
    return {key: found for key, found in known.items() if defaults or key in wanted}


def _changed(
    definition: Definition,
    live: Mapping[str, str],
    wanted: Mapping[str, str],
    differing: list[str],
    protecting: Mapping[str, Property],
) -> Iterator[Drift]:
    for key in differing:
        have = live.get(key)
        if have is not None and holds_reference(have):
            continue
        routes = protecting[key].routes
        if key == _INCLUDED and have and _includes(have, str(definition.outbox.table)):
            routes = False  # other tables beside ours
        if definition.connect.adopted and key in _ERROR_HANDLING:
            routes = False  # it may have run like this for years; `apply` corrects it
        yield Drift(key, _shown(key, have), _shown(key, wanted.get(key)), routes, protecting[key].why)


def _lists(live: Mapping[str, str], wanted: Mapping[str, str]) -> Iterator[Drift]:
    """Yield a Drift for each unexpected include or exclude list, which could filter out outbox data."""
    for key, value in live.items():
        if _LIST.fullmatch(key) and key not in wanted and value.strip():
            yield Drift(key, value, None, True, "It can leave out the outbox table or a column of it.")


def _includes(patterns: str, table: str) -> bool:
    return any(matches(f"(?i){entry.strip()}", table) for entry in patterns.split(",") if entry.strip())


def _shown(key: str, value: str | None) -> str | None:
    return None if value is None else shown(key, value)
