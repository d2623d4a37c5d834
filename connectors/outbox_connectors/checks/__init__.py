"""Check a connector's configuration for mistakes that Connect's own validation does not find.

The checks contact no server. A configuration that this project generates has no findings.

To add a check, add the function to its module's `RULES`, and give its code a row in `codes`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from outbox_connectors.checks import (
    custom_format,
    heartbeat_rules,
    liveness_rules,
    renamed_rules,
    router_rules,
    table_rules,
    tombstone_rules,
    value_rules,
)
from outbox_connectors.checks.codes import Trait, has_trait, row_of
from outbox_connectors.checks.finding_kinds import W, mistake
from outbox_connectors.connector.config_view import CapturedTable, TableColumn, View
from outbox_connectors.connector.versions import (
    FIXES_COPY_PAGES,
    KNOWN_LOSSES,
    PROVISIONING,
    WATCHING,
    Version,
    has_property,
)
from outbox_connectors.definition import Definition, TopicSpec
from outbox_connectors.findings import Finding, FindingKind, NextStep, Severity
from outbox_connectors.shared.text.masking import holds_reference
from outbox_connectors.shared.text.quantities import some_of
from outbox_connectors.shared.text.shell import outboxctl

__all__ = ["CapturedTable", "Finding", "Severity", "TableColumn", "check", "releases", "retention"]

_VERSIONS: Final = "docs/reference/versions.md"
_RULES: Final = (
    *renamed_rules.RULES,
    *value_rules.RULES,
    *liveness_rules.RULES,
    *heartbeat_rules.RULES,
    *router_rules.RULES,
    *tombstone_rules.RULES,
)


def check(
    config: Mapping[str, str],
    *,
    debezium: Version | None = None,
    postgres_major: int | None = None,
    table: CapturedTable | None = None,
    own_format: bool = False,
) -> list[Finding]:
    """Return the mistakes found in a connector's configuration, most severe first.

    `debezium` and `postgres_major` default to the newest versions. Properties that this Debezium version
    lacks are not reported. `table` describes the live outbox table. Without it, the table is not checked.

    Pass `own_format=True` if the connector uses a custom record format on purpose. The advice is then
    adapted, so that following it does not change the records. The advice is also adapted if the outbox lacks
    the standard columns.

    Only general checks are made, and `table` is ignored, unless the transformations or the include list refer
    to an outbox or an EventRouter.

    The result also lists harmless differences from this project's settings. These findings have the kind
    `differs` and the severity `ok`.
    """
    view = View(config, debezium, postgres_major, table)
    findings = [finding for rule in _RULES for finding in rule(view)]
    findings = [finding for finding in findings if _applies_to_version(finding, debezium)]

    if not view.is_for_outbox:
        findings = [
            finding for finding in findings if has_trait(finding, Trait.ANY_CONNECTOR) or finding.any_format
        ]
        table = None

    is_standard = not own_format and custom_format.has_standard_columns(view)
    if table is not None:
        rules = table_rules.RULES if is_standard else table_rules.FOREIGN_RULES
        findings += [finding for rule in rules for finding in rule(view, table)]
    if not is_standard:
        findings = [custom_format.adapted(finding, view) for finding in findings]

    findings = [
        replace(finding, severity=Severity.OK) if finding.kind is FindingKind.DIFFERS else finding
        for finding in findings
    ]
    findings = [finding for finding in findings if not _about_a_reference(finding, view)]
    findings += _references(view)

    kinds = (*FindingKind, None)
    return sorted(findings, key=lambda finding: (-finding.severity.rank, kinds.index(finding.kind)))


def _applies_to_version(finding: Finding, debezium: Version | None) -> bool:
    return all(has_property(debezium, key) for key in finding.assumes)


def _about_a_reference(finding: Finding, view: View) -> bool:
    """Return whether a finding concerns a property whose value is a `${provider:...}` reference.

    Only a Connect worker can resolve such a value, so the finding may be wrong.
    """
    group = row_of(finding.code).reads
    return any(key in finding.assumes or key.startswith(group) for key in view.references)


def _references(view: View) -> Iterator[Finding]:
    """Report how many values were not checked because they are `${provider:...}` references.

    Nothing is reported if all of them are secrets.
    """
    if view.references:
        count = sum(holds_reference(text) for text in view.config.values())
        words = "values are references and were" if count > 1 else "value is a reference and was"
        cause = f"{count} {words} not checked"
        yield mistake(
            "references",
            Severity.OK,
            cause,
            "check their resolved values on the Connect worker",
            "Kafka documentation, ConfigProvider",
        )


def releases(*, debezium: Version | None, connect: Version | None, has_outbox: bool) -> list[Finding]:
    """Return at most one warning, if a server version is unsupported or Debezium is known to lose rows."""
    floors = (WATCHING, PROVISIONING) if has_outbox else (WATCHING,)
    for floor in floors:
        if shortfall := floor.shortfall(debezium, connect):
            return [mistake("unsupported_version", W, shortfall, floor.remedy, _VERSIONS)]

    losses = [loss.rows for loss in KNOWN_LOSSES if debezium is not None and debezium < loss.fixed_in]
    if not losses:
        return []

    cause = f"Debezium {debezium} can lose rows without an error: {losses[0]}"
    remedy = f"upgrade to {FIXES_COPY_PAGES} or later"
    if has_outbox:
        outlook = f"The reconciliation detects such rows, and {outboxctl('recover')} publishes them"
        remedy += (
            f"; until then, keep the outbox's row trigger and let {outboxctl('watch')} send the heartbeats"
        )
    else:
        outlook = "Without an outbox, such rows cannot be identified"
    return [mistake("old_debezium", W, cause, remedy, _VERSIONS, explanation=(*losses[1:], outlook))]


def retention(
    definition: Definition, live: Sequence[TopicSpec] = (), *, relayed: bool = False
) -> list[Finding]:
    """Return a warning for each topic whose records may expire before their outbox rows are pruned.

    `outboxctl prune` deletes a row once it is older than `outbox.retention`. Unless `outbox.prune_expired` is
    set, the row's record must still be in the topic. If the outbox is `relayed`, the record only needs to
    have been verified before it expired. `live` contains the topic settings that were read from the broker.
    """
    if definition.outbox.prune_expired or (relayed and not definition.keeps_history):
        return []

    effect = "a row whose record has expired is never pruned"
    accept = "make prune rely on the checkpoint by setting outbox.prune_expired: true"
    if relayed:
        effect = "prune has to rely on the checkpoint, and keeps a row if its record expired while unverified"
        accept = "accept this with outbox.prune_expired: true"

    findings = []
    for spec in live or (definition.kafka.defaults, *definition.kafka.aggregates.values()):
        kept = spec.config.get("retention.ms", "-1")
        outbox_ms = round(definition.outbox.retention.total_seconds() * 1000)
        expires = "delete" in spec.config.get("cleanup.policy", "delete")

        if expires and re.fullmatch("[0-9]{1,19}", kept) and int(kept) <= outbox_ms:
            cause = (
                f"topic {spec.name} keeps records for {kept} ms, which is not longer than outbox.retention "
                f"({outbox_ms} ms)"
            )
            remedy = f"set its retention.ms well above {outbox_ms}, lower outbox.retention, or {accept}"
            findings.append(
                mistake("short_retention", W, cause, remedy, "Kafka topic configuration", reason=effect)
            )

        size = spec.config.get("retention.bytes", "-1")
        if expires and re.fullmatch("[0-9]{1,19}", size):
            cause = (
                f"topic {spec.name} has retention.bytes={size}, so it can remove records that are younger "
                f"than outbox.retention"
            )
            remedy = f"set its retention.bytes to -1, or {accept}"
            findings.append(
                mistake("short_retention", W, cause, remedy, "Kafka topic configuration", reason=effect)
            )

    if hidden := [spec.name for spec in live if not spec.config]:
        cause = f"the retention of {some_of(hidden)} was not checked, because Kafka denied access"
        step = NextStep("grant this Kafka user DESCRIBE_CONFIGS on the event topics")
        findings.append(Finding(cause, step, code="topics_not_checked", severity=Severity.OK))
    return findings
