"""`outboxctl connectors ...`: register, inspect and control connectors on Kafka Connect."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click

from outbox_connectors import checks
from outbox_connectors.checks.finding_kinds import mentioned
from outbox_connectors.errors import ExitCode
from outbox_pipeline.cli import Invocation, checked_url, output
from outbox_pipeline.cli.connect_target import (
    ConnectTarget,
    dry_run_option,
    each_shard,
    force_option,
    name_argument,
    pass_connect_target,
    wait_option,
)
from outbox_pipeline.cli.connectors_offsets import offsets
from outbox_pipeline.cli.options import all_findings_option, yes_option
from outbox_pipeline.cli.output import CommandResult, Lines
from outbox_pipeline.connect import control, registration
from outbox_pipeline.connect.client import ConnectorStatus
from outbox_pipeline.connect.control import Target
from outbox_pipeline.connect.registration import Registration
from outbox_pipeline.connect.transport import NoConnectApi, ReadOnlyConnect
from outbox_pipeline.provision import connector_update

file_option = click.option(
    "--file",
    "json_file",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Read the connector from this file (Connect JSON or KafkaConnector YAML) instead of the definition.",
)


@click.group()
@click.option(
    "--url",
    help="Override the address of Kafka Connect. $OUTBOX_CONNECT_URL is used if there is no definition file.",
)
@click.pass_context
def connectors(ctx: click.Context, url: str | None) -> None:
    """Register, inspect and control connectors on Kafka Connect.

    NAME defaults to the definition's connector. For a sharded pipeline, it defaults to all shard connectors.
    With --url or $OUTBOX_CONNECT_URL, no definition file is needed. PostgreSQL is then reached through
    libpq's PG* variables.
    """
    invocation = ctx.find_object(Invocation)
    assert invocation is not None  # created by the root group
    url = checked_url(url) or invocation.url
    if url is None and not invocation.file.exists():
        url = os.environ.get("OUTBOX_CONNECT_URL")
    ctx.obj = ConnectTarget(invocation, url)


connectors.add_command(offsets)


@connectors.command("list")
@pass_connect_target
def list_(connect: ConnectTarget) -> CommandResult:
    """List every connector with its state, version and tasks."""
    with connect.client() as client:
        found = client.statuses()
    rows = [[s.name, s.state, " ".join(t.state for t in s.tasks) or "-", s.version or "-"] for s in found]
    table = output.table(rows, ["NAME", "STATE", "TASKS", "VERSION"])
    return CommandResult(
        [_status_document(one) for one in found], table if found else [output.hint("no connectors")]
    )


@connectors.command()
@name_argument
@pass_connect_target
@each_shard
def status(connect: ConnectTarget, name: str | None) -> CommandResult:
    """Show a connector and its tasks.

    If the connector or a task has failed, shows the cause from the stack trace and exits with code 5.
    If the connector is not delivering events for another reason, exits with code 4.
    """
    with connect.target(name) as target:
        found = target.status()
    lines, why = _status_lines(found), registration.explain(found)
    if target.definition and target.definition.shard:
        tasks = [f"task {task.state} on {task.worker_id or 'no worker'}" for task in found.tasks]
        lines = [f"{found.name}: {', '.join(filter(None, (found.state, *tasks, why)))}"]
    code = ExitCode.CRITICAL if found.failed else ExitCode.WARNING if why else ExitCode.OK
    return CommandResult(_status_document(found), lines, code)


@connectors.command()
@name_argument
@file_option
@all_findings_option
@pass_connect_target
@each_shard
def validate(
    connect: ConnectTarget, name: str | None, json_file: Path | None, everything: bool
) -> CommandResult:
    """Validate a connector configuration.

    Asks Kafka Connect to validate the configuration, and also checks for mistakes that Connect misses.
    Settings that differ harmlessly from the recommended ones are not errors. For more checks, run
    outboxctl doctor.

    The address of Kafka Connect comes from --url or from the definition file. If you have neither, you
    can still validate a configuration with --file, but Connect's own validation is skipped.

    Exits 1 if Connect rejects the configuration, 5 on a critical finding and 4 on a warning.
    """
    if json_file is not None and connect.url is None and not connect.invocation.file.exists():
        plan = registration.unregistered(*registration.read_file(json_file, name))
        why = "to have Connect validate it too, give --url, or a definition with -f"
        return _validated(plan, everything, f"not validated by Kafka Connect; {why}")
    with _wanted(connect, name, json_file) as (target, config, major):
        try:
            plan = connector_update.prepare(target, config, major, connect.definition())
        except NoConnectApi:
            plan = registration.unregistered(target.name, config)
            return _validated(plan, everything, "not validated by Kafka Connect; the connector is external")
        except ReadOnlyConnect:  # validation is a PUT request
            plan = registration.unregistered(target.name, config)
            return _validated(
                plan, everything, "not validated by Kafka Connect; Connect's REST API is read-only"
            )
    return _validated(plan, everything, f"Connect found no errors in the {len(config)} properties")


def _validated(plan: Registration, everything: bool, without_errors: str) -> CommandResult:
    lines = [*_error_lines(plan), *_finding_lines(plan, everything=everything)]
    if plan.errors:
        return CommandResult(_problems(plan), lines, ExitCode.FAILED)
    code = checks.worst(list(plan.findings)).exit_code
    return CommandResult(_problems(plan), [*lines, f"{plan.name}: {without_errors}"], code)


@connectors.command()
@name_argument
@file_option
@dry_run_option
@force_option
@click.option(
    "--replaces",
    metavar="FINGERPRINT",
    help="Refuse if the configuration is no longer the one that outboxctl status has shown.",
)
@click.option(
    "--backup-dir",
    type=click.Path(path_type=Path, file_okay=False, exists=True, writable=True),
    default=Path(),
    help="Folder to save the replaced configuration in, as NAME.TIME.json. [default: current folder]",
)
@wait_option
@pass_connect_target
@each_shard
def register(
    connect: ConnectTarget,
    name: str | None,
    json_file: Path | None,
    dry_run: bool,
    force: bool,
    replaces: str | None,
    backup_dir: Path,
    wait_seconds: float,
) -> CommandResult:
    """Create or update a connector.

    Validates the configuration with Connect, shows the differences, and watches the task afterwards. The
    previous configuration is saved in a file (mode 0600, including its secrets).

    Exits 1 if Connect rejects the configuration, if the task fails while it is watched, or if there is
    nothing to change and the task has failed.

    An update restarts the task, and is refused (exit code 7) if that could lose rows.

    \b
    An update of a working connector is also refused if the new configuration:
      - has critical findings
      - changes what the connector reads, or the format of its records
      - needs a table or publication that outboxctl apply cannot set up

    Use --force to update the connector anyway.
    """
    with _wanted(connect, name, json_file) as (target, config, major):
        target.refuse_copy()
        plan = connector_update.prepare(target, config, major, connect.definition())
        changes = [{"field": one.field, "have": one.have, "want": one.want} for one in plan.changes]
        document = {"connector": plan.name, "action": plan.action, "dry_run": dry_run, "changes": changes}
        document |= _problems(plan)
        connect.invocation.show(CommandResult(None, _plan_lines(plan, dry_run)))
        if plan.errors:
            refused = f"Connect refuses {len({e.field for e in plan.errors})} properties of {plan.name}"
            note = output.error_line(f"{refused}; nothing was changed")
            return CommandResult(document, _error_lines(plan), ExitCode.FAILED, [note])
        if replaces is not None and plan.action != "none":
            connector_update.refuse_other(target, replaces)
        before = connector_update.check(target, config, plan, force=force, from_file=json_file is not None)
        if not dry_run and plan.action == "none" and (found := target.status()).failed:
            document["status"] = _status_document(found)
            return CommandResult(document, _status_lines(found), ExitCode.FAILED)
        if dry_run or plan.action == "none":
            return CommandResult(document, ())
        had_failed = connector_update.store(
            target, config, plan, before, backup_dir, force=force, on_progress=output.progress
        )
        connect.invocation.tell(f"{target.name}: {plan.action}d, watching its task for {wait_seconds:g} s")
        if had_failed:
            registration.await_restart(target.client, target.name, wait_seconds)
        found = registration.watch_start(target.client, target.name, wait_seconds)
    code = ExitCode.FAILED if found.failed else ExitCode.OK
    return CommandResult({**document, "status": _status_document(found)}, _status_lines(found), code)


@contextmanager
def _wanted(
    connect: ConnectTarget, name: str | None, json_file: Path | None
) -> Iterator[tuple[Target, dict[str, str], int | None]]:
    """Yield the connector, its desired configuration, and PostgreSQL's major version if it was read."""
    if json_file is None:
        with connect.target(name) as target:
            yield target, *connector_update.wanted(target, output.warning)
    else:
        given, config = registration.read_file(json_file, name)
        with connect.target(given) as target:
            yield target, config, None


def _plan_lines(plan: Registration, dry_run: bool) -> Lines:
    be = "would be" if dry_run else "to be"
    planned = {"create": f"{be} created", "update": f"{be} updated", "none": "nothing to change"}
    yield f"{plan.name}: {planned[plan.action]}"
    for change in plan.changes:
        if change.have is None:
            yield f"  + {change.field} = {change.want}"
        elif change.want is None:
            yield f"  - {change.field} = {change.have}"
        else:
            yield f"  ~ {change.field} = {change.have} -> {change.want}"
    yield from _finding_lines(plan)


def _finding_lines(plan: Registration, *, everything: bool = False) -> Lines:
    for finding in mentioned(plan.findings, everything=everything):
        word = "note" if finding.severity is checks.Severity.OK else str(finding.severity)
        kind = f", {finding.kind.replace('_', ' ')}" if finding.kind is not None else ""
        yield output.hint(f"{word}{kind}: {finding.cause}; {finding.next_step}")
    if plan.literal_secrets and not any(found.code == "literal_secret" for found in plan.findings):
        names = ", ".join(plan.literal_secrets)
        yield output.warning_line(
            f"{names} would be readable through Connect's REST API; use a reference such as ${{env:NAME}} or "
            "${file:path:key} instead (the provider must be in the worker's config.providers)"
        )


def _error_lines(plan: Registration) -> Lines:
    return [f"  {error.field}: {error.message}" for error in plan.errors]


def _problems(plan: Registration) -> dict[str, Any]:
    errors = [{"field": error.field, "message": error.message} for error in plan.errors]
    return {"connector": plan.name, "errors": errors, "findings": [one.document() for one in plan.findings]}


@connectors.command()
@name_argument
@dry_run_option
@pass_connect_target
@each_shard
def pause(connect: ConnectTarget, name: str | None, dry_run: bool) -> CommandResult:
    """Pause a connector.

    Its replication connection stays open, and the slot keeps WAL.

    Pausing cannot lose rows, because the task keeps its position in memory.
    """
    with connect.to_change(name) as target:
        before = target.status()
        if not dry_run:
            target.client.pause(target.name)
        return _changed(target, "pause", before, dry_run)


@connectors.command()
@name_argument
@dry_run_option
@force_option
@wait_option
@pass_connect_target
@each_shard
def resume(
    connect: ConnectTarget, name: str | None, dry_run: bool, force: bool, wait_seconds: float
) -> CommandResult:
    """Resume a paused or stopped connector.

    For a stopped connector, first compares the stored offset with the slot. The command is refused (exit code
    7) if the connector would fail or could lose events when it starts from that offset. Use --force to resume
    anyway.
    """
    with connect.to_change(name) as target:
        before = target.status()
        control.resume(target, before, dry_run=dry_run, force=force)
        return _changed(target, "resume", before, dry_run, wait_seconds)


@connectors.command()
@name_argument
@dry_run_option
@force_option
@pass_connect_target
@each_shard
def stop(connect: ConnectTarget, name: str | None, dry_run: bool, force: bool) -> CommandResult:
    """Stop a connector and disconnect it from its slot.

    The slot continues to keep WAL. Offsets can be changed while the connector is stopped.

    The command is refused (exit code 7) if the connector could lose rows when it is started again. Use
    --force to stop it anyway.
    """
    with connect.to_change(name) as target:
        before = target.status()
        control.check_end(target, before, "stop", force=force)
        if not dry_run:
            target.client.stop(target.name)
        return _changed(target, "stop", before, dry_run)


@connectors.command()
@name_argument
@click.option("--failed", is_flag=True, help="Restart only the connector or tasks that have FAILED.")
@dry_run_option
@force_option
@wait_option
@pass_connect_target
@each_shard
def restart(
    connect: ConnectTarget, name: str | None, failed: bool, dry_run: bool, force: bool, wait_seconds: float
) -> CommandResult:
    """Restart a connector and its task.

    The command is refused (exit code 7) if a restart could lose events, for example because the stored offset
    does not match the slot. An open transaction that has written to the outbox can also make a restart
    unsafe. Use --force to restart anyway.
    """
    with connect.to_change(name) as target:
        before = target.status()
        if control.restart(target, before, only_failed=failed, dry_run=dry_run, force=force):
            return _changed(target, "restart", before, dry_run, wait_seconds)
    line = f"{before.name}: nothing has FAILED, nothing was restarted"
    return CommandResult(_document("none", False, before, before), [line])


@connectors.command()
@name_argument
@dry_run_option
@force_option
@yes_option
@pass_connect_target
@each_shard
def delete(connect: ConnectTarget, name: str | None, dry_run: bool, force: bool, yes: bool) -> CommandResult:
    """Delete a connector. Its slot, offsets and topics remain.

    If you keep the slot, a new connector with the same name resumes where the deleted connector left off. If
    no connector will read the slot again, drop it: an unused slot keeps WAL until the disk is full.

    To delete the stored offset as well, run `connectors stop` and `connectors offsets reset` first: both need
    the connector to exist.
    """
    with connect.to_change(name) as target:
        before = target.status()
        slot = target.config().get("slot.name", "debezium")
        output.progress(
            f"{target.name}: slot {slot} remains and keeps WAL until you drop it; offsets and topics remain "
            "too. If you keep the slot, a new connector with the same name resumes where this one stops"
        )
        control.check_end(target, before, "delete", force=force)
        if not dry_run:
            connect.invocation.confirm(f"Delete connector {target.name}?", "connectors delete", yes=yes)
            target.client.delete(target.name)
        return _changed(target, "delete", before, dry_run)


def _changed(
    target: Target, action: str, before: ConnectorStatus, dry_run: bool, watch_seconds: float | None = None
) -> CommandResult:
    """Return the state after an action. One that starts the task watches it first, and fails with it."""
    if dry_run:
        line = f"{target.name}: would {action} (now {before.state})"
        return CommandResult(_document(action, dry_run, before, before), [line])
    if watch_seconds is not None:
        output.progress(f"{target.name}: watching its task for {watch_seconds:g} s")
        registration.watch_start(target.client, target.name, watch_seconds)
    after = target.client.status(target.name)
    lines = _status_lines(after) if after else [f"{target.name}: deleted"]
    failed = watch_seconds is not None and after is not None and after.failed
    return CommandResult(
        _document(action, dry_run, before, after), lines, ExitCode.FAILED if failed else ExitCode.OK
    )


def _document(action: str, dry_run: bool, before: ConnectorStatus, after: ConnectorStatus | None) -> object:
    document = {"connector": before.name, "action": action, "dry_run": dry_run, "before": before.state}
    return {**document, "status": _status_document(after) if after else None}


def _status_lines(status: ConnectorStatus) -> Lines:
    version = f" ({status.version})" if status.version else ""
    yield f"{status.name}{version}: {status.state} on {status.worker_id or 'no worker'}"
    for task in status.tasks:
        yield f"  task {task.id}: {task.state} on {task.worker_id or 'no worker'}"
    if explanation := registration.explain(status):
        yield f"  {explanation}"


def _status_document(status: ConnectorStatus) -> dict[str, Any]:
    return {
        "name": status.name,
        "state": status.state,
        "worker": status.worker_id,
        "version": status.version,
        "tasks": [
            {"id": t.id, "state": t.state, "worker": t.worker_id, "why": t.trace_line} for t in status.tasks
        ],
        "why": registration.explain(status),
    }
