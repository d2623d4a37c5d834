"""Findings: the same one found twice is reported once."""

from __future__ import annotations

from outbox_connectors.findings import Finding, Severity


def test_identical_diagnostic_findings_are_deduplicated_as_dict_keys() -> None:
    twice = [Finding("it is so", code="a", severity=Severity.WARNING, evidence={"lag": 1}) for _ in range(2)]
    other = Finding("it is so", code="a", severity=Severity.WARNING, evidence={"lag": 2})
    assert list(dict.fromkeys([*twice, other])) == [twice[0], other]
