"""The remarks that are shown below a verdict."""

from __future__ import annotations

from dataclasses import dataclass

from outbox_connectors.findings import Finding, Severity
from outbox_pipeline.watch.rules import declared
from outbox_pipeline.watch.verdict import Unseen, Verdict


@dataclass(frozen=True, slots=True)
class Remarks:
    """What a person is shown beside a verdict. JSON and metrics list every finding."""

    same_cause: str  # the headlines of the findings that the verdict explains; empty if there are none
    findings: tuple[Finding, ...]  # the other faults
    unseen: tuple[Unseen, ...]  # the servers that did not answer, unless a finding says so


def remarks(verdict: Verdict) -> Remarks:
    """Fold the findings that have the same cause as the verdict into one line."""
    # A server that refuses our login is running, so it neither explains an outage nor is explained by one.
    refused = {f"{one.source}_unreachable" for one in verdict.unseen if one.refused}
    explained = frozenset() if verdict.key in refused else declared()[verdict.key].explains - refused
    faults = [found for found in verdict.findings if found.severity is not Severity.OK]
    codes = [found.code for found in faults]
    return Remarks(
        ". ".join(declared()[code].headline for code in codes if code in explained),
        tuple(found for found in faults if found.code not in explained),
        tuple(one for one in verdict.unseen if f"{one.source}_unreachable" not in (verdict.key, *codes)),
    )
