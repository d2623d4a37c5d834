"""Adapt findings for a connector with a custom table or record format."""

from __future__ import annotations

from dataclasses import replace

from outbox_connectors.checks.codes import Trait, has_trait, row_of
from outbox_connectors.checks.finding_kinds import EMITS_MESSAGE
from outbox_connectors.connector.config_view import View
from outbox_connectors.connector.record_format import PLACEMENT
from outbox_connectors.connector.versions import FIXES_COPY_PAGES, mode_without_snapshot
from outbox_connectors.findings import Finding, FindingKind, NextStep, Severity
from outbox_connectors.record import COLUMNS, Place
from outbox_connectors.shared.text.shell import outboxctl, sentence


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


def adapted(finding: Finding, view: View) -> Finding:
    """Adjust a finding for a connector that does not use this project's record format."""
    if finding.any_format:
        return finding

    if _only_differs(finding, view):
        finding = replace(finding, kind=FindingKind.DIFFERS)
    elif finding.code == "heartbeat_query":  # the query sends messages, so it has to change
        return finding

    row = row_of(finding.code)
    advice = sentence(
        row.custom_advice,
        advice=finding.next_step.advice,
        no_snapshot=mode_without_snapshot(view.debezium),
        show_offsets=outboxctl("connectors offsets show"),
        status=outboxctl("status"),
    )
    severity = row.custom_severity or finding.severity
    return replace(finding, severity=severity, next_step=NextStep(advice) or finding.next_step)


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
    return has_trait(finding, Trait.OWN_FORMAT)
