"""Replace the password of the connector's role without causing a running task to fail.

A task keeps its sessions when the password changes. However, Kafka Connect resolves the password reference
only when it starts a task. After the next broken connection, the task would use the old password and fail
(measured on Debezium 3.7).

The transaction that changes the password therefore also marks the role, and the mark is cleared after the
restart. If `apply` is interrupted in between, the next `apply` finds the mark and restarts the task.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from psycopg import sql

from outbox_connectors.errors import AccessDenied, Failed
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline import sql as statements
from outbox_pipeline.connect.registration import is_working
from outbox_pipeline.connect.transport import ReadOnlyConnect
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.provision import debezium_connector, roles
from outbox_pipeline.servers.plan import ObjectPlan, State


def find_affected(pipeline: Pipeline) -> list[Pipeline]:
    """Return the shards whose running task uses a password that `apply` will replace or has replaced."""
    definition = pipeline.definition
    planned = roles.read_and_plan_role(pipeline.conn, definition)
    if not definition.connect.has_api:
        return []
    if not roles.replaces_password(planned) and not _is_restart_pending(pipeline):
        return []

    affected = []
    for shard in pipeline.shards:
        status = shard.client.status(shard.connector)
        if status is not None and is_working(status):
            affected.append(shard)
    return affected


def change_role(shard: Pipeline, execute: Callable[[ObjectPlan], None], planned: ObjectPlan) -> None:
    """Execute the plan for the connector's role, and have Kafka Connect log in with the new password.

    If PostgreSQL rejects the workers' password, the role's old password is restored and Failed is raised.
    Requires a superuser connection.
    """
    user, client = shard.definition.postgres.connector.user, shard.client
    config = client.to_store(shard.connector, debezium_connector.fetch_wanted_config(shard))
    role = sql.Identifier(user)
    former, was_pending = roles.read_verifier(shard.conn, user), _is_restart_pending(shard)
    execute(replace(planned, sql=(*planned.sql, statements.compose("mark_restart_pending", role=role))))

    try:
        complaints = client.validate(config)
    except (ReadOnlyConnect, AccessDenied):
        return  # delivery_check.check_login reports this, with a remedy
    if not any(map(debezium_connector.rejects_password, complaints)):
        return

    shard.conn.execute(statements.compose("alter_role_password", role=role, password=former or None))
    if not was_pending:
        clear_restart_pending(shard)
    raise Failed(
        "Kafka Connect cannot log in with role_password, so the role keeps its former password",
        where=f"role {user}",
        remedy="set postgres.connector.role_password to the workers' password, or first update the password "
        "on the workers (see docs/how-to/change/rotate-the-password.md)",
    )


def _is_restart_pending(pipeline: Pipeline) -> bool:
    role = {"name": pipeline.definition.postgres.connector.user}
    return pipeline.conn.execute(statements.get("read_restart_pending"), role).fetchone() is not None


def clear_restart_pending(pipeline: Pipeline) -> None:
    """Record that no task uses the old password any more."""
    if _is_restart_pending(pipeline):
        role = sql.Identifier(pipeline.definition.postgres.connector.user)
        pipeline.conn.execute(statements.compose("clear_restart_pending", role=role))


def find_unchanged(shards: Sequence[Pipeline]) -> list[Pipeline]:
    """Return the shards whose configuration is unchanged. The other shards are restarted by their update."""
    return [shard for shard in shards if debezium_connector.compare(shard).state is State.PRESENT]


def restart(shard: Pipeline) -> None:
    """Restart the connector, so that its task reads the password again. Does not wait for the task."""
    try:
        shard.client.restart(shard.connector)
    except (ReadOnlyConnect, AccessDenied) as error:
        clear_restart_pending(shard)  # the restart is left to the operator, and the next apply cannot see it
        raise Failed(
            f"role {shard.definition.postgres.connector.user} has a new password, but Kafka Connect refuses "
            "to restart the task, which still uses the old password",
            where=f"connector {shard.connector}",
            remedy=f"give the connector that password and restart it, then run {outboxctl('apply')} again",
        ) from error
    shard.on_progress(f"connector {shard.connector}: restarted, so that it uses the new password")
