"""Build the findings about a configuration, and select those that are worth printing."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from outbox_connectors.checks.codes import row_of
from outbox_connectors.findings import Finding, FindingKind, NextStep, Severity
from outbox_connectors.shared.text.shell import Sentence

W = Severity.WARNING
C = Severity.CRITICAL
MEASURED: Final = "measured on Debezium 3.7.0.Final"


def mistake(
    code: str,
    severity: Severity,
    summary: str,
    advice: str | Sentence,
    source: str = MEASURED,
    *,
    reason: str = "",
    explanation: tuple[str, ...] = (),
    kind: FindingKind | None = None,
    assumes: tuple[str, ...] = (),
    any_format: bool = False,
) -> Finding:
    """Build a finding about a configuration. By default, `kind` is derived from `code`.

    `check` lowers findings of the kind DIFFERS to the severity OK. It drops a finding if a property in
    `assumes` is a `${provider:...}` reference, or does not exist in the given Debezium version. Set
    `any_format` if the finding also applies to custom record formats and to connectors without an outbox.
    """
    kind = kind or row_of(code).kind
    return Finding(
        summary,
        NextStep(advice),
        reason=reason,
        explanation=explanation,
        code=code,
        severity=severity,
        source=source,
        kind=kind,
        assumes=assumes,
        any_format=any_format,
    )


def mentioned(findings: Iterable[Finding], *, everything: bool = False) -> tuple[Finding, ...]:
    """Select the findings to print.

    Some findings only report a harmless difference between a connector's settings and the ones that
    this project uses. These findings are left out unless `everything` is true.
    """
    return tuple(finding for finding in findings if everything or finding.kind is not FindingKind.DIFFERS)


EMITS_MESSAGE: Final = re.compile(r"pg_logical_emit_message\s*\(\s*(\w+)", re.IGNORECASE)
