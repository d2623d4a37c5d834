"""Store the reviewed configurations of one or more connectors, and watch their tasks start."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from outbox_connectors.errors import Failed, OutboxError, UsageError
from outbox_connectors.findings import Finding
from outbox_connectors.shared.text.formatting import OnProgress
from outbox_pipeline.connect import control, registration
from outbox_pipeline.connect.client import ConnectorStatus
from outbox_pipeline.connect.connector_files import ConnectorFile
from outbox_pipeline.connect.control import Target
from outbox_pipeline.connect.registration import Registration
from outbox_pipeline.registration import connector_update


@dataclass(slots=True)
class ConnectorDeployment:
    """The state of one connector during `register`."""

    target: Target
    plan: Registration
    error: OutboxError | None = None
    state: str = "RUNNING"  # that its file asks for
    changes_state: bool = False  # whether an existing connector has to be stopped or paused
    is_applied: bool = False  # whether this run has carried out the plan's action
    finding: Finding | None = None  # about its start
    status: ConnectorStatus | None = None  # None unless `watch_tasks` has read it
    diagnosis: Finding | None = None  # why it does not deliver, as `outboxctl status` sees it

    @property
    def start_findings(self) -> list[Finding]:
        """The findings that were reported while the connector was stored and started."""
        return [finding for finding in (self.diagnosis, self.finding) if finding is not None]


def by_name(files: Sequence[ConnectorFile]) -> dict[str, ConnectorFile]:
    """Map connector names to their files. Raises UsageError if a connector has conflicting files."""
    first_of: dict[str, ConnectorFile] = {}
    for file in files:
        first = first_of.setdefault(file.name, file)
        if (first.config, first.state) != (file.config, file.state):
            problem = f"connector {file.name} has a different configuration in {first.source}"
            raise UsageError(problem, where=file.source, remedy="pass only one of these files")
    return first_of


def plan_state(deployment: ConnectorDeployment, file: ConnectorFile, *, force: bool) -> None:
    """Note the state that a file asks for. Raises Refused if stopping the connector now could lose rows."""
    deployment.state = file.state
    if file.keeps_state and deployment.plan.action != "create":
        before = deployment.target.status()
        # To pause a stopped connector would start its task.
        deployment.changes_state = before.state not in (file.state, "STOPPED")
        if deployment.changes_state and file.state == "STOPPED":
            control.check_end(deployment.target, before, "stop", force=force)


def check(
    target: Target,
    plan: Registration,
    configs: Mapping[str, Mapping[str, str]],
    *,
    replaces: str | None,
    accept_change: bool,
    force: bool,
) -> None:
    """Raise Failed if Connect rejects the plan, and Refused if the options do not permit it."""
    if plan.errors:
        fields = ", ".join(dict.fromkeys(error.field for error in plan.errors))
        raise Failed(
            f"Kafka Connect rejected the configuration of connector {plan.name} because of errors in "
            f"{fields}",
            remedy="nothing was changed",
        )
    if replaces is not None and plan.changes:
        connector_update.refuse_other(target, replaces)
    if not accept_change:
        connector_update.refuse_change(target, plan, configs)
    if not force:
        connector_update.refuse_restart(target, plan)


def store_all(
    deployments: Sequence[ConnectorDeployment],
    options: Sequence[str],
    backup_dir: Path | None,
    on_progress: OnProgress,
    *,
    force: bool,
) -> None:
    """Create, update or restart each connector, and record the outcome in its deployment.

    Processing stops at the first error, which is recorded instead of raised. `options` are the command-line
    options to include in suggested commands.

    Before an update, the previous configuration is saved to a file. A failure to save it prevents the update
    only if `backup_dir` is given. After updating a failed connector, the function waits for its restart.

    A new connector is left stopped if its file says so, or if it inherits an offset that may cause it to
    skip changes. Stopped connectors are not resumed.
    """
    for deployment in deployments:
        target, plan = deployment.target, deployment.plan
        try:
            if plan.action == "create":
                deployment.finding = connector_update.create(target, plan, options, deployment.state)
                deployment.is_applied = True
                continue

            if deployment.changes_state:
                (target.client.stop if deployment.state == "STOPPED" else target.client.pause)(plan.name)
            if plan.action == "restart" and not deployment.changes_state:
                deployment.finding = connector_update.restart_failed(target, plan, force=force)
                deployment.is_applied = deployment.finding is None
                continue

            before = target.status()
            if plan.action == "update":
                if not force and len(deployments) > 1:  # the offset may have moved while the others were due
                    connector_update.refuse_restart(target, plan)
                undo = connector_update.save_previous(target, plan, backup_dir, options)
                on_progress(f"{plan.name}: {undo}")
                target.client.put_config(plan.name, plan.config)
                deployment.is_applied = True

            if before.stopped:
                if deployment.state == "RUNNING":
                    deployment.finding = connector_update.explain_stopped(target, plan, options)
            elif before.failed and deployment.is_applied:
                registration.await_restart(target.client, plan.name, registration.SETTLED_SECONDS)
        except OutboxError as error:
            deployment.error = error
            return


def watch_tasks(deployments: Sequence[ConnectorDeployment], seconds: float, on_progress: OnProgress) -> None:
    """Wait at most `seconds` for the connectors to start, and record each status in its deployment.

    This covers every connector that was just created, updated or restarted. It also covers unchanged
    connectors that are not working yet, for example because their worker has just started. Each connector is
    watched until it fails, is stopped or paused, or has been running for 15 seconds.
    """
    starting = {}
    for deployment in deployments:
        if deployment.is_applied or not deployment.plan.changes:
            deployment.status = deployment.target.status()
            if deployment.is_applied or not registration.is_working(deployment.status):
                starting[deployment.plan.name] = deployment

    if starting and seconds:
        on_progress(f"waiting for the tasks of {', '.join(starting)} to start")
        statuses = registration.watch_start(deployments[0].target.client, [*starting], seconds)
        for name, status in statuses.items():
            starting[name].status = status
