"""`outboxctl connectors validate | register`: check connectors, and create or update them."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any

import click
import psycopg

from outbox_connectors.checks.finding_kinds import mentioned
from outbox_connectors.errors import ExitCode, OutboxError, UsageError
from outbox_connectors.findings import Finding, FindingKind, Severity, worst
from outbox_pipeline.cli import output
from outbox_pipeline.cli import status as status_command
from outbox_pipeline.cli.connect_target import (
    ConnectTarget,
    dry_run_option,
    each_shard,
    name_argument,
    pass_connect_target,
    status_document,
)
from outbox_pipeline.cli.options import FiniteRange, all_findings_option
from outbox_pipeline.cli.output import CommandResult, Lines
from outbox_pipeline.connect import connector_files, registration
from outbox_pipeline.connect.connector_files import ConnectorFile
from outbox_pipeline.connect.control import Target
from outbox_pipeline.connect.registration import Registration
from outbox_pipeline.connect.transport import NoConnectApi, ReadOnlyConnect
from outbox_pipeline.live_pipeline import silent
from outbox_pipeline.registration import connector_review, connector_update
from outbox_pipeline.registration.deployments import (
    ConnectorDeployment,
    by_name,
    check,
    plan_state,
    store_all,
    watch_tasks,
)
from outbox_pipeline.registration.diagnosis import (
    STANDSTILLS,
    StatusAnswer,
    diagnose,
    find_uncreated_topics,
    is_advice,
)

files_option = click.option(
    "--file",
    "files",
    multiple=True,
    type=click.Path(path_type=Path, readable=False),
    help="Read connectors from this file or folder instead of the definition file. Use - for standard "
    "input. A file can contain Connect JSON, Java properties or KafkaConnector resources. Repeatable.",
)


@click.command()
@name_argument
@files_option
@all_findings_option
@pass_connect_target
@each_shard
def validate(
    connect: ConnectTarget, name: str | None, files: tuple[Path, ...], everything: bool
) -> CommandResult:
    """Validate connector configurations.

    Each configuration is validated by Kafka Connect and checked for mistakes that Connect misses. If the
    connector's database is reachable, the configuration is also checked against the database. Without --url
    or a definition file, Connect's own validation is skipped.

    Exits with code 1 if Connect rejects a configuration, 5 if a connector would stop or lose events during
    normal operation, and 4 if there is a warning.
    """
    if not files:
        return _validate(connect, name, None, everything)

    entries = connector_files.read_all(files, name, output.print_progress)
    results = []
    for entry in entries:
        if isinstance(entry, UsageError):
            results.append(output.failure(entry))
            continue
        if len(entries) > 1 and not connect.invocation.json:
            output.print_progress(f"{entry.name} ({entry.source})")
        results.append(_validate(connect, entry.name, entry.config, everything))
    return _combined(results, files)


def _validate(
    connect: ConnectTarget, name: str | None, config: dict[str, str] | None, everything: bool
) -> CommandResult:
    """Validate one connector, print its findings, and return the result with a summary line.

    If `config` is None, the pipeline's own connector is read from the definition, and any other connector is
    read from Kafka Connect. Validation by Connect is skipped if its address is unknown, or if it has no REST
    API or a read-only one. In either case, the connector's database is checked if a login succeeds.
    """
    if name and config and connect.url is None and not connect.invocation.file.exists():
        plan = connector_review.review_without_connect(name, config)
        connect_note = "not validated by Kafka Connect. To include that check, pass --url or -f FILE"
    else:
        with connect.open_target(name) as target:
            config = config or connector_update.read_wanted_config(target, output.print_warning)
            try:
                plan = connector_review.review(target, config)
                connect_note = f"Connect found no errors in the {len(config)} properties"
            except (NoConnectApi, ReadOnlyConnect) as error:  # validation is a PUT request
                plan = connector_review.review_without_connect(target.name, config, target.definition)
                api = "read-only" if isinstance(error, ReadOnlyConnect) else "not available"
                connect_note = f"not validated by Kafka Connect, because its REST API is {api}"

    connect.invocation.show(CommandResult(None, _problem_lines(plan, everything=everything)))
    if plan.errors:
        line, outcome = "rejected by Kafka Connect", ExitCode.FAILED
    else:
        line, outcome = f"{worst(plan.findings)}; {connect_note}", ExitCode.OK
    return CommandResult(_problems_document(plan), [f"{plan.name}: {line}"], outcome, findings=plan.findings)


@click.command()
@name_argument
@files_option
@dry_run_option
@click.option(
    "--accept-change",
    is_flag=True,
    help="Apply the configuration even if it changes the connector's source or record format, or could stop "
    "delivery or lose events.",
)
@click.option("--force", is_flag=True, help="Restart the task even if a restart could lose rows right now.")
@click.option(
    "--replaces",
    metavar="FINGERPRINT",
    help="Fail if the configuration has changed since outboxctl status displayed it.",
)
@click.option(
    "--backup-dir",
    type=click.Path(path_type=Path, file_okay=False, exists=True, writable=True),
    help="Folder to save the replaced configuration in. [default: under $XDG_STATE_HOME/outboxctl]",
)
@click.option(
    "--wait",
    "wait_seconds",
    type=FiniteRange(min=0),
    default=60,
    show_default=True,
    metavar="SECONDS",
    help="Maximum time to wait for the Connect worker to start, and then for the tasks to start. A task is "
    "considered started after it has run for 15 seconds.",
)
@pass_connect_target
@each_shard
def register(
    connect: ConnectTarget,
    name: str | None,
    files: tuple[Path, ...],
    dry_run: bool,
    accept_change: bool,
    force: bool,
    replaces: str | None,
    backup_dir: Path | None,
    wait_seconds: float,
) -> CommandResult:
    """Create or update connectors.

    Validates all configurations before changing any, and monitors the tasks afterwards. Prints the outcome,
    any problems and how to fix them, and the changed properties. With --dry-run, the command also shows the
    full configuration of a new connector.

    A connector is not started if its file says that it is stopped or paused, in initial_state or spec.state.

    No extra option is needed to tune a connector, change its password, or add or remove tables.

    \b
    Without --accept-change, the command exits with code 7 if a configuration would:
      - reuse a stored offset with a different connector class, server, database, slot, publication
        or topic prefix
      - change the format of records
      - introduce a problem that stops the connector, loses events or makes the application's writes fail

    An update restarts the task. If a restart could lose rows, the update is rejected unless you pass --force.
    A failed task is restarted even if the configuration is unchanged.

    Exits with code 1 if Connect rejects a configuration or a task has failed. Otherwise, any critical problem
    results in exit code 5, even if the problem already existed or the configuration was applied.

    Exits with code 4 if a connector is not delivering records, lacks a required table or privilege, drops
    rows on errors, or inherits the offset of a deleted connector. Other warnings, such as a plain-text
    password, are printed as advice and do not affect the exit code.
    """
    entries = connector_files.read_all(files, name, output.print_progress)
    if unusable := [output.failure(entry) for entry in entries if isinstance(entry, UsageError)]:
        return _combined(unusable, files)
    wanted = by_name([entry for entry in entries if isinstance(entry, ConnectorFile)])
    configs = {chosen: file.config for chosen, file in wanted.items()}

    permit = partial(check, configs=configs, replaces=replaces, accept_change=accept_change, force=force)

    with ExitStack() as stack:
        targets = [stack.enter_context(connect.open_target(chosen)) for chosen in configs or [name]]
        registration.await_worker(targets[0].client, targets[0].name, wait_seconds, output.print_progress)
        deployments = [_prepare(target, wanted.get(target.name), permit, force=force) for target in targets]

        if not dry_run and not any(deployment.error for deployment in deployments):
            store_all(deployments, connect.options(), backup_dir, output.print_progress, force=force)
            watch_tasks(deployments, wait_seconds, output.print_progress if sys.stderr.isatty() else silent)
            ask_status = partial(_ask_status, connect)
            for deployment in deployments:
                deployment.diagnosis = diagnose(deployment, ask_status, connect.options(), wait_seconds)

    result = _combined([_outcome(deployment, dry_run, wait_seconds) for deployment in deployments], files)
    if connect.invocation.json:
        return result

    # Print the errors (stored in `notes`) and the other outcomes before the details.
    lines = [*result.notes, *(result.lines or ()), *_detail_lines(deployments, dry_run)]
    return replace(result, lines=lines, notes=())


def _prepare(
    target: Target,
    file: ConnectorFile | None,
    check: Callable[[Target, Registration], None],
    *,
    force: bool,
) -> ConnectorDeployment:
    """Review one connector's configuration. Changes nothing.

    If `file` is None, the pipeline's own connector is read from the definition, and any other connector is
    read from Kafka Connect. An error from `check` is stored in the result instead of being raised, so that
    the other connectors are still reviewed. Raises Refused if the database is a copy. The review includes
    Kafka Connect's validation, and checks the connector's database if a login succeeds.
    """
    config = file.config if file else connector_update.read_wanted_config(target, output.print_warning)
    target.refuse_copy(output.print_warning)
    deployment = ConnectorDeployment(target, connector_review.review(target, config))

    try:
        check(target, deployment.plan)
        if file is not None:
            plan_state(deployment, file, force=force)
    except OutboxError as error:
        deployment.error = error
    return deployment


def _ask_status(connect: ConnectTarget, target: Target) -> StatusAnswer:
    """Run the checks of `outboxctl status`. Return an empty result if they cannot be run."""
    try:
        if target.pipeline is not None:
            definition = connect.invocation.load_definition()
        else:
            observer = replace(
                connect.invocation.observer(), url=connect.url or target.client.url, command="status"
            )
            definition = observer.fetch_definition(target.name, None)

        assessment = status_command.assess(definition)
        uncreated_topics = find_uncreated_topics(assessment.facts)
    except (OutboxError, psycopg.Error):
        return StatusAnswer()
    return StatusAnswer(assessment.verdict.all_findings, uncreated_topics)


def _outcome(deployment: ConnectorDeployment, dry_run: bool, wait_seconds: float) -> CommandResult:
    plan, status = deployment.plan, deployment.status
    plan = replace(plan, findings=(*deployment.start_findings, *plan.findings))
    changes = [asdict(change) for change in plan.changes]
    document = _problems_document(plan) | {"action": plan.action, "dry_run": dry_run, "changes": changes}
    document["applied"] = deployment.is_applied

    if deployment.error is not None:
        failure = output.failure(deployment.error)
        assert isinstance(failure.document, dict)
        return replace(failure, document=document | failure.document)

    line, outcome = f"{plan.name}: {_action_taken(deployment, dry_run)}", ExitCode.OK
    if status is not None:
        document["status"] = status_document(status)
        if status.failed:
            outcome = ExitCode.FAILED
            line += f"; FAILED: {registration.explain(status)}"
        elif status.state == deployment.state != "RUNNING":
            line += f"; {status.state}, as its file says"
        elif deployment.diagnosis is not None and not registration.is_working(status):
            outcome = ExitCode.WARNING
            line += "; its task has not started"
        elif deployment.diagnosis is not None and deployment.diagnosis.code in STANDSTILLS:
            outcome = ExitCode.WARNING
            line += "; its task is running, but does not deliver any records"
        elif registration.is_working(status):
            line += "; its task is running"
        elif status.stopped and deployment.finding is not None:
            outcome = ExitCode.WARNING
            line += "; STOPPED"  # the finding describes the slot in more detail
        elif wait_seconds >= registration.SETTLED_SECONDS or status.state in ("PAUSED", "STOPPED"):
            outcome = ExitCode.WARNING
            line += f"; {status.state}: {registration.explain(status)}"
        else:
            line += "; its task has not started yet"

    advice = [finding for finding in deployment.plan.findings if is_advice(finding)]
    problems = [finding for finding in deployment.plan.findings if not is_advice(finding)]
    if worst(problems) is Severity.CRITICAL:
        line += "; there is a critical problem"
    elif problems:
        line += "; part of its configuration needs attention"
    findings = [*deployment.start_findings, *problems]
    return CommandResult(document, [line], outcome, findings=findings, advice=advice)


def _action_taken(deployment: ConnectorDeployment, dry_run: bool) -> str:
    plan = deployment.plan
    is_halted = deployment.changes_state or (plan.action == "create" and deployment.state != "RUNNING")
    state = f"; it would be {deployment.state}, as its file says" if dry_run and is_halted else ""
    if deployment.changes_state and not plan.changes:
        return f"no property to change{state}"
    if plan.action == "none":
        return "nothing to change"

    done = {"create": "created", "update": "updated", "restart": "restarted"}[plan.action]
    if deployment.is_applied:
        return done
    if dry_run:
        return f"would be {done}{state}"
    return f"not {done}" if deployment.finding else f"not {done}, because another connector had an error"


def _combined(results: Sequence[CommandResult], files: Sequence[Path]) -> CommandResult:
    """Combine the results. For a folder, the JSON output is always an array, even with one connector."""
    if len(results) == 1 and len(files) <= 1 and not any(map(os.path.isdir, files)):
        return results[0]

    return CommandResult(
        [result.document for result in results],
        [line for result in results for line in result.lines or ()],
        output.most_important(result.outcome for result in results),
        [note for result in results for note in result.notes],
        findings=[finding for result in results for finding in result.findings],
        advice=[finding for result in results for finding in result.advice],
    )


def _detail_lines(deployments: Sequence[ConnectorDeployment], dry_run: bool) -> Lines:
    for deployment in sorted(deployments, key=lambda deployment: deployment.error is None):
        plan = deployment.plan
        lines = [*_problem_lines(plan, deployment.start_findings, marks_advice=True)]
        if dry_run or plan.action != "create":
            lines += _change_lines(plan)

        if lines and len(deployments) > 1:
            yield ""
            yield f"{plan.name}:"
        yield from lines


def _change_lines(plan: Registration) -> Lines:
    for change in plan.changes:
        if change.have is None:
            yield f"  + {change.field} = {change.want}"
        elif change.want is None:
            yield f"  - {change.field} = {change.have}"
        else:
            yield f"  ~ {change.field} = {change.have} -> {change.want}"


def _problem_lines(
    plan: Registration,
    start_findings: Sequence[Finding] = (),
    *,
    everything: bool = False,
    marks_advice: bool = False,
) -> Lines:
    """Yield Connect's errors, then the task's startup findings, then other findings by importance.

    Harmless differences from our settings are included only with `everything`. With `marks_advice`, a
    heading precedes the warnings that do not affect the exit code of `register`.
    """
    for error in plan.errors:
        yield f"  {error.field}: {error.message}"

    # A note about the start is no more important than the other notes.
    findings = [finding for finding in start_findings if finding.severity is not Severity.OK]
    notes = [finding for finding in start_findings if finding.severity is Severity.OK]
    findings += sorted([*notes, *mentioned(plan.findings, everything=everything)], key=_importance)
    for finding in findings:
        is_warning = finding.severity is Severity.WARNING and finding not in start_findings
        if marks_advice and is_warning and is_advice(finding):
            yield output.hint("  advice, which does not affect the exit code:")
            marks_advice = False
        yield from _finding_lines(finding)


def _importance(finding: Finding) -> tuple[int, bool, bool]:
    is_general = finding.kind in (FindingKind.EXPOSES, FindingKind.SLOW, FindingKind.DIFFERS)
    return -finding.severity.rank, is_advice(finding), is_general


def _finding_lines(finding: Finding) -> Lines:
    word = "note" if finding.severity is Severity.OK else str(finding.severity)
    kind = f", {finding.kind.replace('_', ' ')}" if finding.kind is not None else ""
    yield output.hint(f"  {word}{kind}: {finding.cause}")
    for label, text in finding.next_step.labelled():
        yield output.hint(f"    {label}: {text}")


def _problems_document(plan: Registration) -> dict[str, Any]:
    return {
        "connector": plan.name,
        "errors": [asdict(error) for error in plan.errors],
        "findings": [finding.document() for finding in plan.findings],
    }
