"""Check the settings that keep a slot advancing while no events are written.

An idle slot is advanced by Debezium's heartbeats, by the rows of a heartbeat table or by logical messages.
The checks report a connector that has none of them, and heartbeat settings that can lose rows.

`view.heartbeats` means only that heartbeat.interval.ms is above 0. An unknown Debezium version is treated as
the newest.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from outbox_connectors.checks.finding_kinds import EMITS_MESSAGE, C, W, mistake
from outbox_connectors.connector.config_view import View
from outbox_connectors.connector.profile import ALL_PREFIXES
from outbox_connectors.connector.versions import FIXES_COMMIT_OFFSETS
from outbox_connectors.findings import Finding
from outbox_connectors.shared.text.shell import outboxctl, sentence

_QUERY: Final = "heartbeat.action.query"
_INTERVAL: Final = "heartbeat.interval.ms"
_TABLE: Final = sentence(
    "capture a heartbeat table, and let {} write to it with {}=10000. Alternatively, set this up with {}, "
    "apply and watch",
    _QUERY,
    _INTERVAL,
    outboxctl("adopt"),
)


def _bare_heartbeat(view: View) -> Iterator[Finding]:
    if not view.heartbeats or view.get(_QUERY):
        return
    if view.older_than(FIXES_COMMIT_OFFSETS):
        cause = (
            f"{_INTERVAL} is set without a heartbeat query: Debezium {view.debezium} then stores unsafe "
            "offsets, and loses rows at a restart"
        )
        remedy = f"set {_INTERVAL}=0 and run {outboxctl('watch')}, or set {_QUERY}"
        yield mistake("bare_heartbeat", C, cause, remedy, "Debezium dbz#76")
        return
    cause = f"{_INTERVAL} without {_QUERY} does not advance the slot while only other tables change"
    yield mistake("bare_heartbeat", W, cause, _TABLE)


def _unused_query(view: View) -> Iterator[Finding]:
    if view.get(_QUERY) and not view.heartbeats:
        cause = f"without {_INTERVAL}, {_QUERY} never runs, and no error is reported"
        yield mistake("heartbeat_query_unused", W, cause, f"set {_INTERVAL}=10000", assumes=(_INTERVAL,))


def _query(view: View) -> Iterator[Finding]:
    """Report a heartbeat query that sends transactional messages, or may write to an uncaptured table."""
    query = view.get(_QUERY)
    if not query:
        return

    message = EMITS_MESSAGE.search(query)
    if message is None:
        if any(map(view.is_heartbeat_target, view.heartbeat_tables)):
            return
        cause = f"{_QUERY} writes to a table"
        explanation = (
            "that advances the slot only if the table is published and the connector's role may write to it",
        )
        yield mistake("heartbeat_query", W, cause, _TABLE, explanation=explanation)
    elif message[1].lower() not in ("false", "f"):
        cause = f"{_QUERY} sends transactional messages"
        explanation = (
            "the connector then stores offsets at a COMMIT, and a restart from such an offset can lose rows",
        )
        yield mistake("heartbeat_query", W, cause, _TABLE, "Debezium dbz#76", explanation=explanation)


def _often(view: View) -> Iterator[Finding]:
    interval = view.number(_INTERVAL, 0)
    if 0 < interval < 1000 or (0 < interval < 10_000 and not view.older_than(FIXES_COMMIT_OFFSETS)):
        cause = (
            f"{_INTERVAL}={interval} makes it more likely that a heartbeat falls between BEGIN and a "
            "transaction's first row, which can lose rows"
        )
        yield mistake("heartbeat_too_often", W, cause, f"set {_INTERVAL}=10000", "Debezium dbz#76")


def _nothing_moves(view: View) -> Iterator[Finding]:
    """Report a connector that cannot advance its slot while the outbox is idle."""
    if view.heartbeats or view.heartbeat_tables:
        return

    if view.get("message.prefix.exclude.list") not in ("", ALL_PREFIXES):
        cause = (
            f"message.prefix.exclude.list is set and {_INTERVAL} is not: a heartbeat message that the list "
            "excludes does not advance the slot"
        )
        remedy = "use message.prefix.include.list with the heartbeat's prefix"
        yield mistake("excluded_heartbeats", C, cause, remedy)
    elif not view.get("message.prefix.include.list"):
        cause = (
            "the connector neither sends heartbeats nor captures a heartbeat table: WAL "
            "accumulates while only other tables change"
        )
        yield mistake("no_heartbeat", W, cause, _TABLE)


def _prefixes(view: View) -> Iterator[Finding]:
    """Report a connector that has both lists of prefixes for logical messages, or neither."""
    include = view.get("message.prefix.include.list")
    exclude = view.get("message.prefix.exclude.list")
    if include and exclude:
        cause = "message.prefix.include.list and .exclude.list are mutually exclusive"
        yield mistake("message_prefixes", C, cause, "keep the include list")
    elif not include and not exclude:
        cause = "the connector also publishes the logical messages that other tools write to this database"
        yield mistake("foreign_messages", W, cause, f"set message.prefix.exclude.list={ALL_PREFIXES}")


RULES: Final = (
    _bare_heartbeat,
    _unused_query,
    _query,
    _often,
    _nothing_moves,
    _prefixes,
)
