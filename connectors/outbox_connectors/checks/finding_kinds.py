"""Classify findings by their code, and adapt their advice for a custom table or record format.

A finding normally advises the user to switch to this project's settings. With another format, that could stop
delivery or change the records that existing consumers receive. Such advice is replaced with what to
investigate first.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from outbox_connectors.connector.config_view import View
from outbox_connectors.connector.record_format import PLACEMENT
from outbox_connectors.connector.versions import FIXES_COPY_PAGES, mode_without_snapshot
from outbox_connectors.findings import Finding, FindingKind, NextStep, Severity
from outbox_connectors.record import COLUMNS, Place

W = Severity.WARNING
C = Severity.CRITICAL
MEASURED: Final = "measured on Debezium 3.7.0.Final"
_CODES: Final = {
    FindingKind.LOSES_EVENTS: (
        "conversion_failures",
        "default_on_nullable",
        "errors_tolerance",
        "event_failures",
        "heartbeat_too_often",
        "no_row_trigger",
        "offset_mismatch_strategy",
        "partition_root",
        "predicate_pattern",
        "producer_acks",
        "producer_idempotence",
        "skipped_inserts",
        "slot_drop_on_stop",
        "snapshot_threads",
        "transaction_metadata",
    ),
    FindingKind.STOPS: (
        "all_tables",
        "bare_heartbeat",
        "binary_mode",
        "column_type",
        "connector_class",
        "contract_columns",
        "contract_headers",
        "excluded_heartbeats",
        "expand_json",
        "flush_lsn_source",
        "header_converter",
        "heartbeat_query",
        "heartbeat_query_unused",
        "heartbeat_rejected",
        "key_converter",
        "lsn_flush_mode",
        "lsn_flush_timeout",
        "max_block",
        "message_prefixes",
        "misspelt_option",
        "misspelt_value",
        "missing_column",
        "no_delegate",
        "no_heartbeat",
        "no_predicate",
        "no_router",
        "nullable_column",
        "placement",
        "plugin_name",
        "publication_autocreate",
        "queue_bytes",
        "queue_size",
        "renamed_option",
        "request_limit",
        "route_regex",
        "router_value",
        "slot_failover",
        "slot_name",
        "status_interval",
        "table_include_list",
        "timestamp_column",
        "tombstone_rejected",
        "topic_creation",
        "topic_limit",
        "topic_prefix",
        "undefined_predicate",
        "unchecked_option",
        "unknown_router_key",
        "unlimited_retries",
        "unlisted_alias",
        "untyped_alias",
        "unwrap_before_router",
        "value_converter",
    ),
    FindingKind.EXPOSES: ("literal_secret", "logged_payloads", "no_tls", "plain_http_login"),
    FindingKind.SLOW: ("poll_interval", "slot_retry_delay"),
    FindingKind.DIFFERS: (
        "extended_headers",
        "foreign_messages",
        "guardrail",
        "op_invalid_behavior",
        "publication_name",
        "snapshot_mode",
        "table_regex",
        "tasks_max",
        "tombstones_on_delete",
    ),
}
KINDS: Final = {code: kind for kind, codes in _CODES.items() for code in codes}


def mistake(
    code: str,
    severity: Severity,
    cause: str,
    advice: str,
    source: str = MEASURED,
    *,
    kind: FindingKind | None = None,
    assumes: tuple[str, ...] = (),
    any_format: bool = False,
) -> Finding:
    """Build a finding about a configuration. By default, `kind` is derived from `code`.

    `check` lowers findings of the kind DIFFERS to the severity OK. It drops a finding if a property in
    `assumes` is a `${provider:...}` reference, or does not exist in the given Debezium version. Set
    `any_format` if the finding also applies to custom record formats and to connectors without an outbox.
    """
    kind = kind or KINDS.get(code)
    return Finding(code, severity, cause, NextStep(advice), source, {}, kind, assumes, any_format)


def mentioned(findings: Iterable[Finding], *, everything: bool = False) -> tuple[Finding, ...]:
    """Select the findings to print.

    Some findings only report a harmless difference between a connector's settings and the ones that
    this project uses. These findings are left out unless `everything` is true.
    """
    return tuple(finding for finding in findings if everything or finding.kind is not FindingKind.DIFFERS)


EMITS_MESSAGE: Final = re.compile(r"pg_logical_emit_message\s*\(\s*(\w+)", re.IGNORECASE)
_READERS: Final = "keep this setting if consumers expect this format: changing it would alter the records"
_KEYS: Final = f"{_READERS}; a changed key can move an aggregate to another partition"
_OFFSETS: Final = (
    "compare the offset and the slot first (outboxctl connectors offsets show): with {}, the connector "
    "starts only if the stored offset is not older than the slot's restart_lsn"
)
_PUBLICATION: Final = (
    "check that the publication exists and includes the table (psql: \\dRp+) before you set "
    "publication.autocreate.mode=disabled"
)
_NAME: Final = "leave it unchanged on an existing connector; for a new connector, {advice}"
_HEARTBEAT: Final = (
    "make sure that the heartbeat topic ({}) exists and that the value converter can write a Struct; then "
    "{{advice}}. Without the topic, the producer waits forever"
)
_FAILING: Final = (
    "check the worker's log for failing rows, then {advice}. From then on, such a row stops the connector"
)
_LARGE_EVENTS: Final = (
    "an event that exceeds the limit stops the connector, and smaller events are not affected. If the limit "
    "is not needed, {advice}. Otherwise, make sure that the application writes no larger event"
)

# Maps a finding's code to its new severity and advice. None and "" keep the original ones, and {advice}
# stands for the original advice, which has the value to set.
FOREIGN_REMEDIES: Final[dict[str, tuple[Severity | None, str]]] = {
    "contract_columns": (Severity.WARNING, _READERS),
    "contract_headers": (Severity.WARNING, _READERS),
    "placement": (Severity.WARNING, _READERS),
    "key_converter": (Severity.WARNING, _KEYS),
    "header_converter": (Severity.WARNING, _READERS),
    "extended_headers": (Severity.WARNING, _READERS),
    "binary_mode": (Severity.WARNING, _READERS),
    "expand_json": (
        Severity.WARNING,
        "find out whether payloads have null members or mixed arrays; if so, use "
        "table.expand.json.payload=false with StringConverter, which changes what consumers get",
    ),
    "no_router": (
        Severity.WARNING,
        "unless consumers expect change events, or another transformation routes the rows, {advice}",
    ),
    "unlisted_alias": (
        Severity.WARNING,
        "remove these properties if they are not needed; otherwise: {advice}",
    ),
    "transaction_metadata": (Severity.WARNING, ""),
    "op_invalid_behavior": (
        None,
        "find out whether the application updates rows of the table: with the value fatal, the first "
        "UPDATE stops the connector",
    ),
    "route_regex": (
        None,
        "find out which aggregate types go to which topic: a new expression can reroute them",
    ),
    "plugin_name": (
        Severity.WARNING,
        "keep the plug-in of an existing slot; for a new connector, {advice}",
    ),
    "publication_autocreate": (Severity.WARNING, _PUBLICATION),
    "lsn_flush_mode": (None, _OFFSETS.format("lsn.flush.mode=connector")),
    "offset_mismatch_strategy": (None, _OFFSETS.format("offset.mismatch.strategy=no_validation")),
    "request_limit": (Severity.WARNING, _LARGE_EVENTS),
    "topic_limit": (Severity.WARNING, _LARGE_EVENTS),
    "conversion_failures": (None, _FAILING),
    "guardrail": (
        None,
        "count the tables that table.include.list matches: a guardrail.collections.max below that number "
        "stops the connector",
    ),
    "tombstones_on_delete": (
        None,
        "find out whether the connector captures a table whose topic is compacted",
    ),
    "topic_prefix": (
        None,
        "for a new connector, {advice}. An existing connector must keep its prefix, or it loses its offset",
    ),
    "slot_name": (None, _NAME),
    "publication_name": (None, _NAME),
    "snapshot_mode": (
        None,
        "find out whether an offset is stored (outboxctl connectors offsets show): if so, "
        "snapshot.mode={no_snapshot} changes nothing; if not, it skips the table's existing rows",
    ),
    "slot_retry_delay": (
        None,
        "find out how long a failover takes: slot.retry.delay.ms times slot.max.retries must be longer",
    ),
    "unlimited_retries": (
        None,
        "keep this setting if the slot is monitored (outboxctl status); with a limit, a long outage fails "
        "the task",
    ),
    "skipped_inserts": (
        None,
        "unless the events come from logical messages, {advice}",
    ),
    "topic_creation": (
        Severity.WARNING,
        "unless the brokers create topics (auto.create.topics.enable), {advice}",
    ),
    "unchecked_option": (None, "find out why this property is set before you change it"),
    "no_tls": (
        None,
        "find out whether the server offers TLS (SHOW ssl) before setting database.sslmode=verify-full",
    ),
    "bare_heartbeat": (Severity.WARNING, _HEARTBEAT.format("<topic.prefix>.<schema>.<table>")),
    "heartbeat_query": (
        None,
        "check that the connector captures the table that the query writes to; if so, no change is needed",
    ),
    "heartbeat_query_unused": (None, _HEARTBEAT.format("__debezium-heartbeat.<topic.prefix>")),
    "excluded_heartbeats": (Severity.WARNING, _HEARTBEAT.format("<topic.prefix>.message")),
    "no_heartbeat": (None, _HEARTBEAT.format("<topic.prefix>.<schema>.<table>")),
    "foreign_messages": (
        None,
        "find out which message prefixes your consumers need, and list them in message.prefix.include.list",
    ),
    "no_row_trigger": (
        Severity.WARNING,
        "if the table is ever written with COPY, make sure that you run Debezium 3.7.1 or later",
    ),
}
# These findings are harmless with a custom format: they concern only our own format, or a workable default.
_DIFFERS: Final = frozenset(
    (
        "binary_mode",
        "contract_columns",
        "contract_headers",
        "header_converter",
        "key_converter",
        "placement",
        "queue_bytes",
        "unchecked_option",
        "unlimited_retries",
        "value_converter",
    )
)


def has_standard_columns(view: View) -> bool:
    """Return whether the outbox table has this project's standard columns."""
    if view.table is not None:
        return all(view.table.column(c.name) for c in COLUMNS if c.place is not Place.NOWHERE)
    router = f"transforms.{view.routers[0]}." if view.routers else "transforms.?."
    return (
        view.get(f"{router}table.field.event.key") == "aggregate_id"
        and view.get(f"{router}route.by.field") == "aggregate_type"
        and view.get(f"{router}table.fields.additional.placement").startswith(PLACEMENT)
    )


def adapt_remedy(finding: Finding, view: View) -> Finding:
    """Adjust a finding for a connector that does not use this project's record format."""
    if finding.any_format:
        return finding

    if _only_differs(finding, view):
        finding = replace(finding, kind=FindingKind.DIFFERS)
    elif finding.code == "heartbeat_query":  # the query sends messages, so it has to change
        return finding
    if finding.code not in FOREIGN_REMEDIES:
        return finding

    severity, question = FOREIGN_REMEDIES[finding.code]
    question = question.format(
        advice=finding.next_step.advice, no_snapshot=mode_without_snapshot(view.debezium)
    )
    return replace(
        finding, severity=severity or finding.severity, next_step=NextStep(question) or finding.next_step
    )


def _only_differs(finding: Finding, view: View) -> bool:
    """Return whether a finding is a harmless difference on a connector with a custom record format."""
    if finding.code == "no_row_trigger":
        return view.debezium is not None and not view.older_than(FIXES_COPY_PAGES)
    if finding.kind is FindingKind.LOSES_EVENTS:
        return False
    if finding.code == "publication_autocreate":
        return view.get("publication.autocreate.mode") == "filtered"
    if finding.code == "heartbeat_query":
        query = view.get("heartbeat.action.query")
        return bool(query) and EMITS_MESSAGE.search(query) is None  # so it writes to a table
    if finding.code == "no_predicate":
        return finding.severity is not Severity.CRITICAL  # it captures only outboxes
    return finding.code in _DIFFERS
