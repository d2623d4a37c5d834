"""Create or update a connector, refusing changes that could break a working connector.

`target.pipeline` is None unless the connector belongs to the definition. `plan.login` is None unless
connection settings were found that are known to reach the database that the stored offset refers to.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import psycopg

from outbox_connectors.connector import profile
from outbox_connectors.connector.config_view import View
from outbox_connectors.connector.versions import CHANGES_OFFSETS, MODES_WITHOUT_SNAPSHOT, PROVISIONING
from outbox_connectors.errors import Failed, OutboxError, Refused, Unreachable
from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_connectors.shared.text.formatting import OnProgress
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.connect import control, offsets, registration, source_server
from outbox_pipeline.connect.control import Target
from outbox_pipeline.connect.new_topics import with_replicas
from outbox_pipeline.connect.registration import Registration
from outbox_pipeline.registration.saved_configurations import save_copy
from outbox_pipeline.servers import postgres
from outbox_pipeline.servers.postgres import shard_layout
from outbox_pipeline.servers.state import local_state

_NOT_VERIFIED: Final = (
    "outboxctl could not verify that the slot still has the changes after the stored offset"
)


def read_wanted_config(target: Target, warn: OnProgress) -> dict[str, str]:
    """Return the desired configuration of a connector.

    For the connector of the definition's first or only shard, the configuration is rendered from the
    definition. Rendering requires supported versions of Debezium and Connect, and raises an error if the
    shards in PostgreSQL differ from the definition. Any other connector keeps its live configuration.
    """
    definition = target.definition
    if definition is None or target.name != definition.shards[0].connect.connector:
        return target.config()

    version = registration.require_debezium(target.client)
    target.client.refuse_below(PROVISIONING)
    with target.open_database(definition.postgres.database) as conn:
        major = postgres.server_major(conn)
        shard_layout.refuse_other(conn, definition)

    for finding in profile.protected_overrides(definition, debezium=version, postgres_major=major):
        warn(f"{finding.cause}; {finding.next_step}")
    definition = with_replicas(definition, target.client.config(target.name))
    rendered = profile.render(definition, debezium=version, postgres_major=major)
    return target.client.to_store(target.name, rendered)


def refuse_other(target: Target, fingerprint: str) -> None:
    """Raise Refused unless the connector still has the configuration with this fingerprint."""
    if registration.fingerprint(target.client.config(target.name) or {}) != fingerprint:
        raise Refused(
            f"the configuration has changed since {outboxctl('status')} displayed it",
            where=f"connector {target.name}",
            remedy=f"nothing was changed. Run {outboxctl('status')} again, and follow its instructions",
        )


def refuse_change(target: Target, plan: Registration, others: Mapping[str, Mapping[str, str]]) -> None:
    """Raise Refused if the plan contains a change that requires `--accept-change`.

    `others` maps the names of all connectors being registered to their configurations.
    """
    reasons = list(plan.objections)
    if plan.changes and View(plan.config).reads_postgres:
        reasons += _find_conflicts(target, plan, others)

    if reasons:
        subject = "the new connector" if plan.live is None else f"the {plan.action}"
        raise Refused(
            f"{subject} would {'; it would also '.join(reasons)}",
            where=f"connector {plan.name}",
            remedy="nothing was changed. Correct the configuration, or add --accept-change to proceed anyway",
        )


def _find_conflicts(
    target: Target, plan: Registration, others: Mapping[str, Mapping[str, str]]
) -> Iterator[str]:
    """Yield new slot or publication conflicts with other connectors, as phrases that follow "would"."""
    stored: Mapping[str, Mapping[str, str]] = {}
    with suppress(Unreachable):  # a proxy may offer only one connector
        stored = target.client.stored_configs()

    for name, other in {**stored, **others}.items():
        if name == target.name or not View(other).reads_postgres:
            continue

        is_same_slot = other.get("slot.name", "debezium") == plan.config.get("slot.name", "debezium")
        if is_same_slot and source_server.is_same_server(other, plan.config):
            status = target.client.status(name)
            if plan.live is None and (status is None or not status.stopped):
                yield (
                    f"share its slot with connector {name}, but only one connector can read a slot (set "
                    "slot.name to an unused name)"
                )
            continue

        did_contend = registration.contend_for_publication(plan.live or {}, stored.get(name, {}))
        if not did_contend and registration.contend_for_publication(plan.config, other):
            yield (
                f"share its publication with connector {name}. With publication.autocreate.mode=filtered, "
                "each connector removes the other's tables from the publication, so changes to those tables "
                "are lost (give a new connector a different publication.name, or set "
                "publication.autocreate.mode=disabled for both connectors)"
            )


def refuse_restart(target: Target, plan: Registration) -> None:
    """Raise Refused if the update would restart the task at a moment when that could lose rows.

    Reads the stored offset from Connect. If that is inconclusive, checks PostgreSQL for open transactions.
    """
    if plan.action != "update" or not View(plan.live or {}).reads_postgres or target.status().stopped:
        return

    anyway = "add --force to restart the task anyway"
    try:
        _with_login(target, plan).protect("the update")
    except Refused as error:
        raise Refused(error.problem, remedy=f"{anyway}. Otherwise, {error.remedy}") from error
    except Unreachable as error:
        raise Refused(
            f"connector {plan.name} was not updated, because a restart may not be safe: {error}",
            remedy=anyway,
        ) from error


def restart_failed(target: Target, plan: Registration, *, force: bool) -> Finding | None:
    """Restart a failed connector or task. If that may be unsafe, return a finding instead."""
    has_position = plan.has_run and View(plan.config).reads_postgres
    try:
        control.restart(
            _with_login(target, plan),
            target.status(),
            only_failed=True,
            dry_run=False,
            force=force or not has_position,
        )
    except Refused as error:
        return Finding(error.problem, NextStep(error.remedy), code="not_restarted", severity=Severity.OK)

    registration.await_restart(target.client, plan.name, registration.SETTLED_SECONDS)
    return None


def _with_login(target: Target, plan: Registration) -> Target:
    login = plan.login
    return target if login is None else replace(target, admin=lambda: login)


def save_previous(target: Target, plan: Registration, folder: Path | None, options: Sequence[str]) -> str:
    """Save the live configuration, and return a line that says how to restore it.

    The copy is a local file, and includes literal secrets.

    `options` are the outboxctl options that select this cluster. Raises Failed if `folder` is given and
    cannot be written.
    """
    state_folder = local_state.path_of(os.environ, "connectors", target.client.url)
    try:
        path = save_copy(folder or state_folder, plan.name, plan.live or {}, datetime.now(UTC))
    except Failed as error:
        if folder is not None:
            raise
        # A container often has no home, and its files come from version control.
        return f"{error.where}: {error.problem}. Use --backup-dir to save the previous configuration"

    consent = ["--accept-change"] if plan.undo_needs_consent else []
    undo = outboxctl("connectors register --file {} {}", path.absolute(), consent).with_options(options)
    return f"the previous configuration was saved. To restore it, run: {undo}"


def create(target: Target, plan: Registration, options: Sequence[str], state: str) -> Finding | None:
    """Create the connector in a state, and return a finding if it inherits a deleted connector's offset.

    Connect shows offsets only for existing connectors, so the connector is created STOPPED. It stays stopped
    if the finding is critical. A note is returned if the offset could not be checked.
    """
    client, view, version = target.client, View(plan.config), target.client.connect_version()
    needs_check = view.reads_postgres and view.get("snapshot.mode") != "always"
    can_check = version is not None and version >= CHANGES_OFFSETS and "topic.prefix" not in view.references

    finding = None
    if needs_check and not can_check:
        cause = "could not check whether a deleted connector with the same name has left a stored offset"
        finding = Finding(cause, code="not_checked", severity=Severity.OK)
    if state == "RUNNING" and not (needs_check and can_check):
        client.put_config(plan.name, plan.config)
        return finding

    client.create(plan.name, plan.config, "STOPPED")
    if needs_check and can_check and client.offsets(plan.name) is not None:
        finding = _judge_inherited_offset(target, plan, options)
    if state != "STOPPED" and (finding is None or finding.severity is not Severity.CRITICAL):
        (client.resume if state == "RUNNING" else client.pause)(plan.name)
    return finding


def _judge_inherited_offset(target: Target, plan: Registration, options: Sequence[str]) -> Finding:
    """Check the offset left by a deleted connector. A critical finding keeps the new connector stopped."""
    cause = "the connector inherits the stored offset of a deleted connector with the same name"
    if doubt := _doubt_offset(target, plan):
        step = _start_afresh(target, plan, options)
        return Finding(
            cause,
            step,
            explanation=(f"The new connector was not started, because {doubt}",),
            code="inherited_offset",
            severity=Severity.CRITICAL,
        )

    kept = (
        "The slot has retained all changes after that offset, so the connector resumes without a snapshot",
    )
    if plan.config.get("snapshot.mode") in MODES_WITHOUT_SNAPSHOT or target.pipeline is not None:
        return Finding(cause, explanation=kept, code="inherited_offset", severity=Severity.OK)

    commands = (
        outboxctl("connectors stop {}", plan.name).with_options(options),
        outboxctl("connectors offsets reset {} --yes", plan.name).with_options(options),
        outboxctl("connectors resume {}", plan.name).with_options(options),
    )
    step = NextStep("run this only if you want all rows to be sent again", commands)
    return Finding(cause, step, explanation=kept, code="inherited_offset", severity=Severity.WARNING)


def explain_stopped(target: Target, plan: Registration, options: Sequence[str]) -> Finding:
    """Return a finding for a connector that is already stopped, for example after an earlier `create`."""
    has_offset = View(plan.config).reads_postgres and target.client.offsets(plan.name) is not None
    if has_offset and (doubt := _doubt_offset(target, plan)):
        cause = f"the connector is stopped and has a stored offset, but {doubt}"
        if doubt != _NOT_VERIFIED:
            return Finding(
                cause, _start_afresh(target, plan, options), code="left_stopped", severity=Severity.CRITICAL
            )

        advice = (
            "run this on a machine that can reach the database. If the slot has retained the changes, run "
            f"{outboxctl('connectors resume')}. Otherwise, follow the instructions in the output"
        )
        show = outboxctl("connectors offsets show {}", plan.name).with_options(options)
        return Finding(cause, NextStep(advice, (show,)), code="left_stopped", severity=Severity.WARNING)

    resume = outboxctl("connectors resume {}", plan.name).with_options(options)
    return Finding(
        "the connector was already stopped, and remains stopped",
        NextStep(commands=(resume,)),
        code="left_stopped",
        severity=Severity.WARNING,
    )


def _doubt_offset(target: Target, plan: Registration) -> str | None:
    """Return the reason why resuming at the stored offset may skip changes, or None if it is safe."""
    if plan.login is not None:
        with suppress(OutboxError, psycopg.Error):
            positions = _with_login(target, plan).read_positions(plan.config)
            if positions.slot is None:
                return (
                    f"slot {positions.slot_name} no longer exists, so the changes after the stored offset "
                    "are lost"
                )
            worst = offsets.verdicts(positions)[0]
            return worst.cause if worst.severity is Severity.CRITICAL else None
    return _NOT_VERIFIED


def _start_afresh(target: Target, plan: Registration, options: Sequence[str]) -> NextStep:
    """Return the step for a connector that is left stopped because its stored offset may skip changes."""
    if target.pipeline is not None:
        recover = outboxctl("recover").with_options(target.pipeline.selected_by)
        return NextStep("publish the missing events", (recover,))

    commands = (
        outboxctl("connectors offsets reset {} --accept-loss --yes", target.name).with_options(options),
        outboxctl("connectors resume {} --force", target.name).with_options(options),
    )
    advice = (
        "if the slot is lost, drop it first. Then delete the stored offset. The connector will start from "
        "scratch and take a snapshot, unless snapshot.mode disables snapshots"
    )
    if plan.login is None:
        advice = (
            f"run {outboxctl('connectors offsets show')} on a machine that can reach the database. If the "
            f"slot has retained the changes, just run {outboxctl('connectors resume')}. Otherwise, continue "
            f"as follows: {advice}"
        )
    return NextStep(advice, commands)
