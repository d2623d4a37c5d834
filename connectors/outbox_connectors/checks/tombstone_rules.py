"""Check that a connector's transformations accept the tombstone that follows a DELETE on a table."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from outbox_connectors.checks.finding_kinds import C, W, mistake
from outbox_connectors.connector.config_view import View
from outbox_connectors.connector.record_format import IS_TOMBSTONE
from outbox_connectors.connector.table_topics import DELETE, OF_KAFKA, TOPIC_ROUTERS, UNWRAP
from outbox_connectors.connector.versions import UNWRAPS_TO_TOMBSTONES
from outbox_connectors.findings import Finding

_NEED_A_VALUE: Final = tuple(
    OF_KAFKA + name for name in ("HeaderFrom$Value", "MaskField$Value", "ValueToKey")
)
_MODE: Final = "delete.tombstone.handling.mode"
_END_A_TOMBSTONE: Final = tuple(OF_KAFKA + name for name in ("Filter", "HoistField$Value"))


def _rejected_tombstones(view: View) -> Iterator[Finding]:
    """Report the transformations that receive a tombstone and fail on it."""
    reached = list(_reached_by_tombstones(view))
    rejecting = [
        alias
        for alias in reached
        if view.option(alias, "type") in _NEED_A_VALUE and not view.option(alias, "predicate")
    ]
    if not rejecting:
        return

    predicates = ",".join(dict.fromkeys((*view.names("predicates"), "isTombstone")))
    settings = [f'predicates="{predicates}"', f'predicates.isTombstone.type="{IS_TOMBSTONE}"']
    for alias in rejecting:
        settings += [f'transforms.{alias}.predicate="isTombstone"', f'transforms.{alias}.negate="true"']

    is_tolerated = view.get("errors.tolerance").lower() == "all"
    effect = "errors.tolerance=all drops the tombstone" if is_tolerated else "the first DELETE stops the task"
    before = reached[: reached.index(rejecting[0])]
    doubtful = [alias for alias in before if _depends_on_version(view, alias)]
    if doubtful:
        effect += (
            f" if {doubtful[0]} passes tombstones on, as it does by default in Debezium "
            f"{UNWRAPS_TO_TOMBSTONES}. If your version drops them, nothing fails"
        )
    yield mistake(
        "tombstone_rejected",
        W if is_tolerated or doubtful else C,
        f"transformation {rejecting[0]} fails on the tombstone of a deleted row",
        f"let tombstones pass unchanged, with their original key: set {', '.join(settings)}",
        "measured on Kafka Connect 4.3.1",
        reason=effect,
        assumes=("tombstones.on.delete", "skipped.operations", "errors.tolerance"),
        any_format=True,
    )


def _reached_by_tombstones(view: View) -> Iterator[str]:
    """Yield the transformation aliases in order, up to the first that may drop or replace a tombstone."""
    if view.routers or not view.streams or DELETE in view.names("skipped.operations"):
        return
    if not view.true("tombstones.on.delete", default=True):
        return
    if any(key.startswith(("transforms", "predicates")) for key in view.references):
        return

    for alias in view.names("transforms"):
        yield alias
        if not _passes_tombstones(view, alias):
            return


def _passes_tombstones(view: View, alias: str) -> bool:
    kind = view.option(alias, "type")
    if kind == UNWRAP:
        if mode := view.option(alias, _MODE):
            return "tombstone" in mode.lower()
        is_kept = view.option(alias, "drop.tombstones").lower() == "false"  # an option of older versions
        return is_kept or not view.older_than(UNWRAPS_TO_TOMBSTONES)
    return kind in TOPIC_ROUTERS or (kind.startswith(OF_KAFKA) and kind not in _END_A_TOMBSTONE)


def _depends_on_version(view: View, alias: str) -> bool:
    """Return whether a transformation is an ExtractNewRecordState that might drop tombstones."""
    is_measured = view.debezium is not None and not view.older_than(UNWRAPS_TO_TOMBSTONES)
    return view.option(alias, "type") == UNWRAP and not (is_measured or view.option(alias, _MODE))


RULES: Final = (_rejected_tombstones,)
