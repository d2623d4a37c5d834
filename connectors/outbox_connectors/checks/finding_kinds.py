"""Classify connector configuration findings by their effect, and select the findings to print."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from outbox_connectors.findings import Finding, FindingKind, Severity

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
        "bare_heartbeat",
        "binary_mode",
        "column_type",
        "connector_class",
        "contract_columns",
        "contract_headers",
        "excluded_ticks",
        "expand_json",
        "filtered_publication",
        "flush_lsn_source",
        "header_converter",
        "heartbeat_query",
        "heartbeat_query_unused",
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


def with_kind(finding: Finding) -> Finding:
    """Return the finding with `kind` looked up from its code, unless `kind` is already set."""
    return finding if finding.kind is not None else replace(finding, kind=KINDS.get(finding.code))


def as_difference(finding: Finding) -> Finding:
    """Lower a finding's severity to `ok` if it only reports a harmless non-standard setting."""
    return replace(finding, severity=Severity.OK) if finding.kind is FindingKind.DIFFERS else finding


def mentioned(findings: Iterable[Finding], *, everything: bool = False) -> tuple[Finding, ...]:
    """Select the findings to print.

    Some findings only report a harmless difference between a connector's settings and the ones that
    this project uses. These findings are left out unless `everything` is true.
    """
    return tuple(found for found in findings if everything or found.kind is not FindingKind.DIFFERS)
