"""Classify connector configuration findings by their effect, and select the findings to print."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from outbox_connectors.findings import Finding, FindingKind, Severity

_CODES: Final = {
    FindingKind.LOSES_EVENTS: (
        "conversion-failures",
        "default-on-nullable",
        "errors-tolerance",
        "event-failures",
        "heartbeat-too-often",
        "no-row-trigger",
        "offset-mismatch-strategy",
        "partition-root",
        "predicate-pattern",
        "producer-acks",
        "producer-idempotence",
        "skipped-inserts",
        "slot-drop-on-stop",
        "snapshot-threads",
        "transaction-metadata",
    ),
    FindingKind.STOPS: (
        "bare-heartbeat",
        "binary-mode",
        "column-type",
        "connector-class",
        "contract-columns",
        "contract-headers",
        "excluded-ticks",
        "expand-json",
        "filtered-publication",
        "flush-lsn-source",
        "header-converter",
        "heartbeat-query",
        "heartbeat-query-unused",
        "key-converter",
        "lsn-flush-mode",
        "lsn-flush-timeout",
        "max-block",
        "message-prefixes",
        "misspelt-option",
        "misspelt-value",
        "missing-column",
        "no-delegate",
        "no-heartbeat",
        "no-predicate",
        "no-router",
        "nullable-column",
        "placement",
        "plugin-name",
        "publication-autocreate",
        "queue-bytes",
        "queue-size",
        "renamed-option",
        "request-limit",
        "route-regex",
        "router-value",
        "slot-failover",
        "slot-name",
        "status-interval",
        "table-include-list",
        "timestamp-column",
        "topic-creation",
        "topic-limit",
        "topic-prefix",
        "undefined-predicate",
        "unchecked-option",
        "unknown-router-key",
        "unlimited-retries",
        "unlisted-alias",
        "untyped-alias",
        "unwrap-before-router",
        "value-converter",
    ),
    FindingKind.EXPOSES: ("literal-secret", "logged-payloads", "no-tls", "plain-http-login"),
    FindingKind.SLOW: ("poll-interval", "slot-retry-delay"),
    FindingKind.DIFFERS: (
        "extended-headers",
        "foreign-messages",
        "guardrail",
        "op-invalid-behavior",
        "publication-name",
        "snapshot-mode",
        "table-regex",
        "tasks-max",
        "tombstones-on-delete",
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
