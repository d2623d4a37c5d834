"""`outboxctl connectors ...`: register and inspect connectors on Kafka Connect."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click
import psycopg

from outbox_connectors import checks
from outbox_connectors.checks import CapturedTable
from outbox_connectors.checks.finding_kinds import mentioned
from outbox_connectors.connector import profile
from outbox_connectors.errors import ExitCode
from outbox_pipeline import provision
from outbox_pipeline.cli import Invocation, checked_url, output, pass_invocation
from outbox_pipeline.cli.connect_target import (
    ConnectTarget,
    Target,
    dry_run_option,
    each_shard,
    force_option,
    name_argument,
    pass_connect_target,
    wait_option,
)
from outbox_pipeline.cli.connectors_offsets import offsets
from outbox_pipeline.cli.connectors_state import (
    delete,
    pause,
    restart,
    resume,
    show_status,
    status_code,
    status_document,
    stop,
)
from outbox_pipeline.connect import configuration, registration, restart_guard
from outbox_pipeline.connect.client import FieldError
from outbox_pipeline.connect.registration import Registration
from outbox_pipeline.connect.transport import ReadOnlyConnect
from outbox_pipeline.errors import OutboxError, Refused
from outbox_pipeline.provision import captured_table, publications, tables
from outbox_pipeline.servers import postgres, shard_layout
from outbox_pipeline.servers.plan import State

file_option = click.option(
    "--file",
    "json_file",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Read the connector from this file (Connect JSON or KafkaConnector YAML) instead of the definition.",
)


all_option = click.option(
    "--all",
    "everything",
    is_flag=True,
    help="Also report harmless differences from this project's record format and connector settings.",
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


for command in (pause, resume, stop, restart, delete, offsets):
    connectors.add_command(command)


@connectors.command("list")
@pass_connect_target
@pass_invocation
def list_(invocation: Invocation, connect: ConnectTarget) -> None:
    """List every connector with its state, version and tasks."""
    with connect.client() as client:
        found = client.statuses()
    if invocation.json:
        output.json_document([status_document(status) for status in found])
    elif found:
        rows = [[s.name, s.state, " ".join(t.state for t in s.tasks) or "-", s.version or "-"] for s in found]
        output.table(rows, ["NAME", "STATE", "TASKS", "VERSION"])
    else:
        output.progress("no connectors")


@connectors.command()
@name_argument
@pass_connect_target
@pass_invocation
@each_shard
def status(invocation: Invocation, connect: ConnectTarget, name: str | None) -> int:
    """Show a connector and its tasks.

    If the connector or a task has failed, shows the cause from the stack trace and exits with code 5.
    If the connector is not delivering events for another reason, exits with code 4.
    """
    with connect.target(name) as target:
        found = target.status()
    if target.definition and target.definition.shard and not invocation.json:
        tasks = [f"task {task.state} on {task.worker_id or 'no worker'}" for task in found.tasks]
        output.line(
            f"{found.name}: {', '.join(filter(None, (found.state, *tasks, registration.explain(found))))}"
        )
    else:
        show_status(invocation, found)
    return status_code(found)


@connectors.command()
@name_argument
@file_option
@all_option
@pass_connect_target
@pass_invocation
@each_shard
def validate(
    invocation: Invocation, connect: ConnectTarget, name: str | None, json_file: Path | None, everything: bool
) -> int:
    """Validate a connector configuration.

    Asks Kafka Connect to validate the configuration, and also checks for mistakes that Connect misses.
    Settings that differ harmlessly from the recommended ones are not errors. For more checks, run
    outboxctl doctor.

    The address of Kafka Connect comes from --url or from the definition file. If you have neither, you
    can still validate a configuration with --file, but Connect's own validation is skipped.

    Exits 1 if Connect rejects the configuration, 5 on a critical finding and 4 on a warning.
    """
    if json_file is not None and connect.url is None and not invocation.file.exists():
        why = "to have Connect validate it too, give --url, or a definition with -f"
        return _validate_alone(invocation, *configuration.read_file(json_file, name), everything, why)
    with _wanted(connect, name, json_file) as (target, config, major):
        table = _captured(connect, target, config)
        try:
            plan = registration.prepare(target.client, target.name, config, postgres_major=major, table=table)
        except ReadOnlyConnect:  # validation is a PUT request
            return _validate_alone(
                invocation, target.name, config, everything, "Connect's REST API is read-only"
            )
    if invocation.json:
        document = {
            "errors": _error_documents(plan.errors),
            "findings": [found.document() for found in plan.findings],
        }
        output.json_document({"connector": plan.name, **document})
    else:
        _show_errors(plan.errors)
        _show_findings(plan, everything=everything)
        if not plan.errors:
            output.line(f"{plan.name}: Connect found no errors in the {len(config)} properties")
    return ExitCode.FAILED if plan.errors else checks.worst(list(plan.findings)).exit_code


def _validate_alone(
    invocation: Invocation, given: str, config: dict[str, str], everything: bool, why: str
) -> int:
    """Run outboxctl's checks on a configuration, print the findings and return the exit code.

    Contacts neither Kafka Connect nor PostgreSQL. `why` tells the user why Connect's own validation was
    skipped.
    """
    plan = registration.unregistered(given, config)
    if invocation.json:
        output.json_document(
            {"connector": given, "errors": [], "findings": [found.document() for found in plan.findings]}
        )
    else:
        _show_findings(plan, everything=everything)
        output.line(f"{given}: not validated by Kafka Connect; {why}")
    return checks.worst(list(plan.findings)).exit_code


@connectors.command()
@name_argument
@file_option
@dry_run_option
@force_option
@click.option(
    "--backup-dir",
    type=click.Path(path_type=Path, file_okay=False, exists=True, writable=True),
    default=Path(),
    help="Folder to save the replaced configuration in, as NAME.TIME.json. [default: current folder]",
)
@wait_option
@pass_connect_target
@pass_invocation
@each_shard
def register(
    invocation: Invocation,
    connect: ConnectTarget,
    name: str | None,
    json_file: Path | None,
    dry_run: bool,
    force: bool,
    backup_dir: Path,
    wait_seconds: float,
) -> int:
    """Create or update a connector.

    Validates the configuration with Connect, shows the differences, and watches the task afterwards. The
    previous configuration is saved in a file (mode 0600, including its secrets).

    Exits 1 if Connect rejects the configuration or the task fails while it is watched.

    An update restarts the task, and is refused (exit code 7) if that could lose rows.

    \b
    An update of a working connector is also refused if the new configuration:
      - has critical findings
      - changes what the connector reads, or the format of its records
      - needs a table or publication that outboxctl apply cannot set up

    Use --force to update the connector anyway.
    """
    with _wanted(connect, name, json_file) as (target, config, major):
        table = _captured(connect, target, config)
        plan = registration.prepare(target.client, target.name, config, postgres_major=major, table=table)
        if not invocation.json:
            _show_plan(plan, dry_run)
        if plan.errors:
            return _refused(invocation, plan, dry_run)
        before = target.client.stored_config(target.name) if plan.action == "update" else None
        if before is not None and not force:
            _refuse_to_replace(target, before, config, plan, from_file=json_file is not None)
        if dry_run or plan.action == "none":
            if invocation.json:
                output.json_document(_plan_document(plan, dry_run))
            return ExitCode.OK
        if plan.exists and not force:
            restart_guard.protect(target.client, target.name, "the update", target.database)
        if before is not None:
            kept = registration.save_copy(backup_dir, target.name, before, datetime.now(UTC))
            words = ("outboxctl", "connectors", "register", target.name, "--file", str(kept), "--force")
            back = shlex.join(words)
            output.progress(f"the previous configuration is saved in {kept}; to restore it: {back}")
        had_failed = plan.exists and target.status().failed
        target.client.put_config(target.name, config)
        say = output.progress if invocation.json else output.line
        say(f"{target.name}: {plan.action}d, watching its task for {wait_seconds:g} s")
        if had_failed:
            registration.await_restart(target.client, target.name, wait_seconds)
        found = registration.watch_start(target.client, target.name, wait_seconds)
    if invocation.json:
        output.json_document({**_plan_document(plan, dry_run), "status": status_document(found)})
    else:
        show_status(invocation, found)
    return ExitCode.FAILED if found.failed else ExitCode.OK


def _refuse_to_replace(
    target: Target,
    before: Mapping[str, str],
    wanted: Mapping[str, str],
    plan: Registration,
    *,
    from_file: bool,
) -> None:
    """Raise Refused if a configuration update could break a connector that currently works.

    The update is refused if:

    - Validation found a critical problem in the new configuration.
    - The connector would read from a different source, such as another table.

    If the connector is the one in the pipeline's definition and `from_file` is False, the update is
    also refused if:

    - The format of the Kafka records would change.
    - `outboxctl apply` cannot set up the outbox table or the publication.
    """
    if not registration.is_working(target.status()):
        return
    definition = None if from_file else target.definition
    blocked: list[str] = []
    if definition is not None and target.name == definition.connect.connector:
        with target.database(definition.postgres.database) as conn:
            found = [
                step.plan()
                for step in provision.postgres_steps(conn, definition)
                if step.kind in _SOURCE_KINDS
            ]
        blocked = [f"{one.kind} {one.name}: {one.why}" for one in found if one.state is State.BLOCKED]
    else:
        definition = None
    reasons = registration.reasons_to_keep(before, wanted, plan.findings, definition, blocked)
    if reasons:
        more = f" (and {len(reasons) - 1} more)" if len(reasons) > 1 else ""
        raise Refused(
            f"connector {target.name} works, but the new configuration could break it: {reasons[0]}{more}",
            where=target.client.where,
            remedy="nothing was changed; fix that first, or use --force to update the connector anyway",
        )


_SOURCE_KINDS = (tables.KIND, publications.KIND)  # the objects that a connector reads


@contextmanager
def _wanted(
    connect: ConnectTarget, name: str | None, json_file: Path | None
) -> Iterator[tuple[Target, dict[str, str], int | None]]:
    """Yield (target connector, desired configuration, PostgreSQL major version).

    The configuration comes from the first of these sources that applies:

    - `json_file`, if it is given.
    - The definition, if the connector is the pipeline's own.
    - Kafka Connect, for any other connector.

    The PostgreSQL version is read only in the second case, and is None otherwise.
    """
    if json_file is not None:
        given, config = configuration.read_file(json_file, name)
        with connect.target(given) as target:
            yield target, config, None
        return
    with connect.target(name) as target:
        definition = target.definition
        if definition is None or target.name != definition.shards[0].connect.connector:
            yield target, target.config(), None
            return
        version = registration.require_debezium(target.client)
        with target.database(definition.postgres.database) as conn:
            major = postgres.server_major(conn)
            shard_layout.refuse_other(conn, definition)
        for finding in profile.protected_overrides(definition, debezium=version, postgres_major=major):
            output.warning(f"{finding.cause}; {finding.next_step}")
        rendered = profile.render(definition, debezium=version, postgres_major=major)
        yield target, target.client.to_store(target.name, rendered), major


def _captured(connect: ConnectTarget, target: Target, config: dict[str, str]) -> CapturedTable | None:
    """Inspect the table that a connector with `config` would read, or return None if that is not possible.

    The table can be inspected only if it is in the pipeline's own database: `config` must have the same host,
    port and database name as the definition.
    """
    definition = connect.definition()
    if definition is None:
        return None
    login = definition.postgres.connector
    theirs = [config.get(f"database.{key}", "") for key in ("hostname", "port", "dbname")]
    if theirs != [login.host, str(login.port), login.database]:
        return None
    try:
        with target.database(login.database) as conn:
            return captured_table.read(conn, config)
    except (OutboxError, psycopg.Error):
        return None  # the findings will ask the user to check the table


def _show_plan(plan: Registration, dry_run: bool) -> None:
    be = "would be" if dry_run else "to be"
    planned = {"create": f"{be} created", "update": f"{be} updated", "none": "nothing to change"}
    output.line(f"{plan.name}: {planned[plan.action]}")
    for change in plan.changes:
        if change.have is None:
            output.line(f"  + {change.field} = {change.want}")
        elif change.want is None:
            output.line(f"  - {change.field} = {change.have}")
        else:
            output.line(f"  ~ {change.field} = {change.have} -> {change.want}")
    _show_findings(plan)


def _show_findings(plan: Registration, *, everything: bool = False) -> None:
    for finding in mentioned(plan.findings, everything=everything):
        word = "note" if finding.severity is checks.Severity.OK else str(finding.severity)
        kind = f", {finding.kind.replace('_', ' ')}" if finding.kind is not None else ""
        output.progress(f"{word}{kind}: {finding.cause}; {finding.next_step}")
    if plan.literal_secrets and not any(found.code == "literal-secret" for found in plan.findings):
        names = ", ".join(plan.literal_secrets)
        output.warning(
            f"{names} would be readable through Connect's REST API; use a reference such as ${{env:NAME}} or "
            "${file:path:key} instead (the provider must be in the worker's config.providers)"
        )


def _refused(invocation: Invocation, plan: Registration, dry_run: bool) -> int:
    if invocation.json:
        output.json_document(_plan_document(plan, dry_run))
    else:
        _show_errors(plan.errors)
    problem = f"Connect refuses {len({e.field for e in plan.errors})} properties of {plan.name}"
    output.error(f"{problem}; nothing was changed")
    return ExitCode.FAILED


def _show_errors(errors: Sequence[FieldError]) -> None:
    for error in errors:
        output.line(f"  {error.field}: {error.message}")


def _error_documents(errors: Sequence[FieldError]) -> list[dict[str, str]]:
    return [{"field": error.field, "message": error.message} for error in errors]


def _plan_document(plan: Registration, dry_run: bool) -> dict[str, Any]:
    return {
        "connector": plan.name,
        "action": plan.action,
        "dry_run": dry_run,
        "changes": [{"field": c.field, "have": c.have, "want": c.want} for c in plan.changes],
        "errors": _error_documents(plan.errors),
        "findings": [found.document() for found in plan.findings],
    }
