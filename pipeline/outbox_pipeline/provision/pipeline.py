"""Create or update a pipeline's objects, one at a time, to match its definition. Nothing is removed."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial

import psycopg
from psycopg.pq import TransactionStatus

from outbox_connectors.connector.ownership import has_heartbeat_table
from outbox_connectors.definition import Definition
from outbox_connectors.errors import Failed, OutboxError, Refused, Unreachable
from outbox_connectors.shared.postgres import table_locks
from outbox_connectors.shared.service import background_thread, backoff
from outbox_connectors.shared.text.shell import outboxctl, sentence
from outbox_pipeline import sql as statements
from outbox_pipeline.connect import source_database
from outbox_pipeline.database_checks import server
from outbox_pipeline.destinations.kafka import event_topics
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.provision import (
    auxiliary,
    connector_password,
    debezium_connector,
    dotted_types,
    indexes,
    message_rights,
    monitoring,
    publications,
    roles,
    second_reader,
    shards,
    tables,
)
from outbox_pipeline.servers import Connection, postgres, time_limits
from outbox_pipeline.servers.kafka import topics
from outbox_pipeline.servers.kafka.topics import TopicState
from outbox_pipeline.servers.plan import ObjectPlan, Plan, ProvisioningStep, State, blocked
from outbox_pipeline.servers.postgres import (
    auxiliary_tables,
    catalog,
    live_table,
    open_writers,
    shard_layout,
    slots,
    trust,
)
from outbox_pipeline.servers.state import origin, publisher

# The kinds of objects that are not in PostgreSQL. They follow those in PostgreSQL, in this order.
_OUTSIDE_POSTGRES = (event_topics.KIND, debezium_connector.KIND)
_SPREAD_SECONDS = 10.0  # for a change to reach every broker or worker
_CONTINUE = "run this command again to continue"
_ASK_A_DBA = sentence(
    "run with a role that has the privilege, or let a DBA run the output of {}", outboxctl("plan --sql")
)


def steps(pipeline: Pipeline, *, add_partitions: bool = False) -> Iterator[ProvisioningStep]:
    """Yield a provisioning step for each object that delivery needs, in creation order.

    A step reads the live state when its `plan` is called, so it sees what earlier steps have created.
    """
    yield from postgres_steps(pipeline)
    if pipeline.definition.kafka.client:  # without a definition file, the address may be unknown
        yield from _topic_steps(pipeline.definition, add_partitions)
    yield from map(_connector_step, pipeline.shards)


def final_steps(pipeline: Pipeline) -> Iterator[ProvisioningStep]:
    """Yield the steps that follow the connector's. Delivery does not depend on their objects.

    An adopted connector might capture a new table until its configuration has been corrected.
    """
    definition = pipeline.definition
    yield from state_table_steps(pipeline)

    # Without an index on the added column, every step of the watch reads the whole table.
    if definition.outbox.add_position and not (definition.ownership.our_connector or pipeline.recovering):
        for index in indexes.outbox_indexes(definition.outbox):
            yield index_step(pipeline, index)


def state_table_steps(pipeline: Pipeline) -> Iterator[ProvisioningStep]:
    """Yield the steps for the gap table and an adopted connector's checkpoint. `watch.roles` must exist."""
    definition = pipeline.definition

    def step(kind: str, planner: Callable[[Connection, Definition], ObjectPlan]) -> ProvisioningStep:
        def verify() -> ObjectPlan:
            # Another role may have created the table since this session began.
            trust.refuse_untrusted(pipeline.conn, definition.outbox)
            return planner(pipeline.conn, definition)

        name = f"{definition.outbox.table}_{kind}"
        return replace(_sql_step(pipeline, kind, name, planner), plan_afterwards=verify)

    if not definition.ownership.our_connector:
        yield step(auxiliary.CHECKPOINT, auxiliary.plan_checkpoint)
    if definition.has_kafka:
        yield step(auxiliary.GAP, auxiliary.plan_gaps)


def _connector_step(shard: Pipeline) -> ProvisioningStep:
    return ProvisioningStep(
        debezium_connector.KIND,
        shard.connector,
        # A missing connector is blocked if another one may publish this outbox to the same topics already.
        lambda: second_reader.block(shard, debezium_connector.compare(shard)),
        lambda _: debezium_connector.register(shard),
        # It takes time until the task's state is known; `delivery_check` waits for it.
        partial(debezium_connector.compare_registered, shard),
    )


def _sql_step(
    pipeline: Pipeline, kind: str, name: object, planner: Callable[[Connection, Definition], ObjectPlan]
) -> ProvisioningStep:
    planned = partial(planner, pipeline.conn, pipeline.definition)
    return ProvisioningStep(kind, str(name), planned, partial(execute_sql, pipeline))


def postgres_steps(pipeline: Pipeline) -> Iterator[ProvisioningStep]:
    """Yield a provisioning step for each PostgreSQL object, in creation order."""
    definition = pipeline.definition
    step = partial(_sql_step, pipeline)
    user = definition.postgres.connector.user

    yield step(server.KIND, "PostgreSQL", _plan_server)
    if definition.postgres.shards > 1:
        yield step(shard_layout.KIND, definition.pipeline, shards.plan_shards)

    yield step(roles.KIND, user, roles.read_and_plan_role)
    # Delivery must not wait for the build of an index that only `prune` uses.
    outbox_step, *other_table_steps = table_steps(pipeline, pruned=not pipeline.recovering)
    yield outbox_step
    yield step(roles.GRANTS, user, roles.plan_connector_grants)
    yield from other_table_steps
    yield from monitoring_steps(pipeline)
    if definition.postgres.restrict_messages:
        yield step(message_rights.KIND, message_rights.NAME, message_rights.plan)

    for shard in pipeline.shards:
        yield _sql_step(shard, publications.KIND, shard.definition.postgres.publication, _plan_publication)
    if has_heartbeat_table(definition):
        yield step(auxiliary.HEARTBEAT, definition.heartbeat_table, auxiliary.plan_heartbeat)

    # The slots come last: a slot cannot decode changes from before its publication existed.
    for shard in pipeline.shards:
        yield ProvisioningStep(slots.KIND, shard.slot, partial(_plan_slot, shard), partial(_make_slot, shard))


def table_steps(pipeline: Pipeline, *, pruned: bool = False) -> Iterator[ProvisioningStep]:
    """Yield the steps for the outbox, writers' grants and auxiliary tables, which both publishers need.

    With `pruned`, the outbox also gets the index that `prune` uses. The relay removes rows itself.
    """
    definition = pipeline.definition
    step = partial(_sql_step, pipeline)

    yield step(tables.KIND, definition.outbox.table, _plan_table)
    yield from upgrade_steps(pipeline)
    for writer in definition.outbox.writers:
        yield step(roles.GRANTS, writer, partial(roles.plan_writer_grants, writer))

    # An adopted pipeline gets dedup keys only if it lists its writers.
    if definition.outbox.writers or (definition.ownership.our_table and definition.ownership.our_connector):
        yield step(auxiliary.DEDUP, f"{definition.outbox.table}_dedup", auxiliary.plan_dedup)

    if definition.ownership.our_connector:  # otherwise, see `final_steps`
        for index in indexes.outbox_indexes(definition.outbox):
            if pruned or not index.only_for_pruning:
                yield index_step(pipeline, index)
        yield step(auxiliary.CHECKPOINT, f"{definition.outbox.table}_checkpoint", auxiliary.plan_checkpoint)


def upgrade_steps(pipeline: Pipeline) -> Iterator[ProvisioningStep]:
    """Yield a step for each auxiliary table that an earlier release created with fewer columns."""
    outbox = pipeline.definition.outbox.table
    for suffix in auxiliary_tables.CREATE_STATEMENTS:
        if auxiliary.find_missing_columns(pipeline.conn, outbox, suffix):
            name = auxiliary_tables.name(outbox, suffix)
            yield _sql_step(pipeline, tables.KIND, name, partial(auxiliary.plan_upgrade, suffix))


def index_step(pipeline: Pipeline, index: indexes.WantedIndex) -> ProvisioningStep:
    """Return the step for an index on the outbox or on the relay's history."""
    return ProvisioningStep(
        indexes.KIND,
        f"{index.table.schema}.{index.name}",
        lambda: index.plan(indexes.read(pipeline.conn, index.table, index.name)),
        partial(build_index, pipeline),
    )


def monitoring_steps(pipeline: Pipeline, *, relayed: bool = False) -> Iterator[ProvisioningStep]:
    """Yield the steps for the monitoring roles. Run them after the steps that create the tables."""
    for role in pipeline.definition.watch.roles:
        yield _sql_step(pipeline, roles.KIND, role, partial(monitoring.plan_role, role))
        yield _sql_step(pipeline, roles.GRANTS, role, partial(monitoring.plan_grants, role, relayed=relayed))


def _topic_steps(definition: Definition, add_partitions: bool) -> Iterator[ProvisioningStep]:
    """Yield a provisioning step for each topic.

    The first plan describes all topics at once. Each description is used only once, so a topic that is
    planned again after a change is read again.
    """
    wanted = {spec.name: spec for spec in event_topics.specs(definition)}
    described: dict[str, TopicState | None] = {}
    is_first_request = True

    def plan_topic(name: str) -> ObjectPlan:
        nonlocal is_first_request
        if name not in described:
            described.update(topics.inspect(definition.kafka, wanted if is_first_request else [name]))
            is_first_request = False
        return event_topics.plan(described.pop(name), wanted[name], add_partitions=add_partitions)

    for name, spec in wanted.items():
        change = partial(event_topics.create_or_alter, definition.kafka, spec)
        yield ProvisioningStep(event_topics.KIND, name, partial(plan_topic, name), change)


def plan(pipeline: Pipeline, *, add_partitions: bool = False) -> Plan:
    """Compare the pipeline with its definition, and add the warnings that concern the whole pipeline.

    Warnings about missing events and heartbeats are attached to the first slot, and those about versions to
    the first connector.

    If the pipeline was set up on another database, the plan consists of one blocked object that reports this.
    Raises Unsupported if Debezium or Kafka Connect is too old.
    """
    if difference := origin.read(pipeline.conn, pipeline.definition).difference:
        error = source_database.refusal(pipeline.conn, pipeline.definition, difference)
        return Plan((blocked("database", pipeline.definition.postgres.database, difference, error.remedy),))

    objects = compare(pipeline, add_partitions=add_partitions).objects
    if connector := _seen_connector(objects):
        debezium_connector.refuse_old_versions(pipeline)
        losses = debezium_connector.check_versions(pipeline.client, pipeline.definition)
        version_warnings = [f"{loss.cause}; {loss.next_step}" for loss in losses]
        objects = _with_warnings(objects, connector, version_warnings)

    first_slot = next((planned for planned in objects if planned.kind == slots.KIND), None)
    if first_slot is None:
        return Plan(objects)

    warnings = list(auxiliary.read_loss_warnings(pipeline))
    needs_sender = pipeline.definition.watch.heartbeat_interval is not None
    if needs_sender and not slots.has_heartbeat_sender(pipeline.conn):
        warnings.append(
            f"no process sends the heartbeat, so an idle slot does not advance: run {outboxctl('watch')} as "
            "a service. If apply did not create the connector, see docs/explanation/slots.md first: by "
            "default, the watch only observes such a connector"
        )
    return Plan(_with_warnings(objects, first_slot, warnings))


def _with_warnings(
    objects: Iterable[ObjectPlan], chosen: ObjectPlan, warnings: Iterable[str]
) -> tuple[ObjectPlan, ...]:
    warned = replace(chosen, warnings=(*chosen.warnings, *warnings))
    return tuple(warned if planned is chosen else planned for planned in objects)


def _seen_connector(objects: Iterable[ObjectPlan]) -> ObjectPlan | None:
    """Return the plan of the first connector, if Kafka Connect responded."""
    for planned in objects:
        if planned.kind == debezium_connector.KIND and not planned.unreachable:
            return planned
    return None


def compare(pipeline: Pipeline, *, add_partitions: bool = False) -> Plan:
    """Compare every object of the pipeline with the definition, and return the plan. Changes nothing.

    PostgreSQL, Kafka and Connect are queried concurrently, so that their time-outs do not add up. If
    Kafka or Connect does not respond, the plan marks that service's objects as blocked and `unreachable`.

    If the shards that exist in PostgreSQL differ from those in the definition, no change is safe. The plan
    then reports only this mismatch.
    """
    if layout_mismatch := shards.find_other_layout(pipeline.conn, pipeline.definition):
        return Plan((layout_mismatch,))

    all_steps = tuple(steps(pipeline, add_partitions=add_partitions))
    remote_plans = []
    for kind in _OUTSIDE_POSTGRES:
        remote_steps = [step for step in all_steps if step.kind == kind]
        remote_plans.append(background_thread.start(partial(_plan_remote_objects, remote_steps)))

    objects = [step.plan() for step in all_steps if step.kind not in _OUTSIDE_POSTGRES]
    for future in remote_plans:
        objects.extend(future.result())
    objects += (step.plan() for step in final_steps(pipeline))
    return Plan(tuple(objects))


def _plan_remote_objects(steps_to_apply: Sequence[ProvisioningStep]) -> tuple[ObjectPlan, ...]:
    """Plan the steps for one remote system, either Kafka or Kafka Connect.

    After the first Unreachable error, no more requests are sent. That object and all remaining ones are
    reported as not readable.
    """
    objects: list[ObjectPlan] = []
    outage: Unreachable | None = None
    for step in steps_to_apply:
        if outage is None:
            try:
                objects.append(step.plan())
                continue
            except Unreachable as error:
                outage = error

        place = f"{outage.where}: " if outage.where else ""
        why = f"could not be read: {place}{outage.problem}"
        objects.append(blocked(step.kind, step.name, why, outage.remedy, unreachable=True))
    return tuple(objects)


def apply(pipeline: Pipeline, *, add_partitions: bool = False) -> Plan:
    """Create the pipeline's missing objects, and update existing objects where that is safe.

    Waits up to two minutes for the pipeline's lock, and holds it throughout. Returns the plan as it was
    before the changes. A new connector is started, but this function does not wait for its task.

    If a relay is publishing the outbox or the preliminary checks fail (see `check`), an error is raised
    before anything is changed.

    If a step fails, its error is raised and earlier changes are kept. Run `apply` again to continue from that
    step.
    """
    definition = pipeline.definition
    with pipeline.hold_lock():
        # If the relay is recorded as the publisher but a slot exists, this records the connector instead of
        # raising an error. That write is not undone if a check below fails.
        publisher.refuse_connector_while_relayed(pipeline.conn, definition)
        check(pipeline, add_partitions=add_partitions)
        for shard in pipeline.shards:
            debezium_connector.check_start(shard)

        done = _apply_all(pipeline, add_partitions)
        if _awaits_correction(definition, done):
            return done

        final_objects = [_apply_step(step, pipeline) for step in final_steps(pipeline)]
        for text in auxiliary.read_loss_warnings(pipeline):
            pipeline.on_progress(f"warning: {text}")
        return Plan((*done.objects, *final_objects))


def _apply_all(pipeline: Pipeline, add_partitions: bool) -> Plan:
    definition = pipeline.definition
    with_former_password = connector_password.find_affected(pipeline)
    to_restart = connector_password.find_unchanged(with_former_password)
    for shard in to_restart:
        debezium_connector.check_restart(shard)

    objects = []
    for step in steps(pipeline, add_partitions=add_partitions):
        is_connector_role = (step.kind, step.name) == (roles.KIND, definition.postgres.connector.user)
        if debezium_connector.is_left_to_operator(definition, step.kind):
            objects.append(step.plan())
        elif is_connector_role and with_former_password:
            change = partial(connector_password.change_role, with_former_password[0], step.apply)
            objects.append(_apply_step(replace(step, apply=change), pipeline))
        else:
            objects.append(_apply_step(step, pipeline))

    for shard in to_restart:
        connector_password.restart(shard)
    connector_password.clear_restart_pending(pipeline)
    return Plan(tuple(objects))


def awaits_operator(definition: Definition, done: Plan) -> bool:
    """Return whether an operator or an external service still has to apply the connector's configuration."""
    return any(
        debezium_connector.is_left_to_operator(definition, planned.kind)
        and planned.state is not State.PRESENT
        for planned in done.objects
    )


def _awaits_correction(definition: Definition, done: Plan) -> bool:
    """Return whether an operator has yet to correct a connector, which might capture new tables until then.

    An external connector is adopted only if it would not capture them.
    """
    existing = tuple(planned for planned in done.objects if planned.state is not State.MISSING)
    return definition.connect.has_api and awaits_operator(definition, Plan(existing))


def apply_while_stopped(pipeline: Pipeline) -> None:
    """Create the topics, and create or update the connector without starting it."""
    for step in _topic_steps(pipeline.definition, add_partitions=False):
        _apply_step(step, pipeline)
    debezium_connector.register(pipeline, start=False)


def create_missing_topics(pipeline: Pipeline) -> None:
    """Create the definition's missing topics, and leave existing topics unchanged."""
    for step in _topic_steps(pipeline.definition, add_partitions=False):
        if step.plan().state is State.MISSING:
            _apply_step(step, pipeline)


def apply_slots_and_topics(pipeline: Pipeline) -> None:
    """Create the topics and each shard's slot, and add the heartbeat table to the publications.

    The publications must already exist, and the caller must hold the pipeline's lock.
    """
    kinds = (auxiliary.HEARTBEAT, slots.KIND)
    of_slots = (step for step in postgres_steps(pipeline) if step.kind in kinds)
    for step in (*_topic_steps(pipeline.definition, add_partitions=False), *of_slots):
        _apply_step(step, pipeline)


def apply_postgres(pipeline: Pipeline) -> Plan:
    """Create or update only the PostgreSQL objects: the role, tables, grants, publication and slot.

    `conn` must be in autocommit mode and connected to the connector's database.

    Waits up to two minutes for the pipeline's lock, unless this session holds it. The checks of `apply` are
    skipped, so a lost slot is simply created again.
    """
    with pipeline.hold_lock():
        shard_layout.refuse_other(pipeline.conn, pipeline.definition)
        return Plan(tuple(_apply_step(step, pipeline) for step in postgres_steps(pipeline)))


def apply_steps(pipeline: Pipeline, todo: Sequence[ProvisioningStep]) -> Plan:
    """Run the given provisioning steps, and return their plans as they were before the changes.

    Holds the pipeline's lock. Nothing is changed if an object is blocked.
    """
    with pipeline.hold_lock():
        refuse_blocked(step.plan() for step in todo)
        return Plan(tuple(_apply_step(step, pipeline) for step in todo))


def check(
    pipeline: Pipeline,
    *,
    add_partitions: bool = False,
    repaired_before: Callable[[ObjectPlan], bool] = lambda _: False,
    error: type[OutboxError] = Failed,
) -> None:
    """Raise an error if `apply` would be unable to finish. Changes nothing.

    - `error` is raised if `apply` cannot create or change some objects. The message lists them all. A paused
      or stopped connector is ignored. The caller must resume it first, or `apply` will fail at that step,
      after changing the other objects. Objects that the caller will repair before calling `apply` are ignored
      too; `repaired_before` must return True for them.
    - Refused is raised if `apply` would overwrite a working connector that was not created from this
      definition, or would restart the connector at a moment when that could lose rows.
    - Failed is raised if Kafka Connect rejects the connector's configuration. Connect needs the table and the
      connector's role to validate it, so this check is skipped until they are ready.
    - AccessDenied or Failed is raised if Kafka would not create or change a topic.
    - Unsupported is raised if Debezium or Kafka Connect is too old.
    - Unreachable is raised if a server does not respond.
    """
    definition = pipeline.definition
    objects = compare(pipeline, add_partitions=add_partitions).objects
    if _seen_connector(objects):
        debezium_connector.refuse_old_versions(pipeline)

    to_apply = (
        planned
        for planned in objects
        if not debezium_connector.halted(planned) and not repaired_before(planned)
    )
    refuse_blocked(to_apply, error)
    event_topics.validate(definition, objects)

    # Connect can validate the configuration only once the table and the connector's role are ready.
    if any(planned.kind == tables.KIND and planned.state is State.MISSING for planned in objects):
        return
    user = definition.postgres.connector.user
    logs_in = all(
        planned.state is State.PRESENT
        for planned in objects
        if planned.kind in (roles.KIND, roles.GRANTS) and planned.name == user
    )
    for shard in pipeline.shards:
        debezium_connector.check(shard, logs_in=logs_in)


def refuse_blocked(objects: Iterable[ObjectPlan], error: type[OutboxError] = Failed) -> None:
    """Raise a single error that lists all blocked objects, or do nothing if none is blocked.

    An optional object is ignored, unless a safeguard blocks it.

    The first blocked object determines the exception class: Unreachable if it could not be read, Refused if a
    safeguard blocks it, and otherwise `error`.
    """
    required = (planned for planned in objects if planned.guarded or not planned.optional)
    blocked_objects = [planned for planned in required if planned.state is State.BLOCKED]
    if not blocked_objects:
        return

    first, *others = blocked_objects
    problem = first.why
    if others:
        reasons = "; ".join(f"{planned.kind} {planned.name}: {planned.why}" for planned in others)
        problem += f" (also {reasons})"

    if first.unreachable:
        error = Unreachable
    elif first.guarded:
        error = Refused
    raise error(problem, where=f"{first.kind} {first.name}", remedy=first.remedy)


def _apply_step(step: ProvisioningStep, pipeline: Pipeline) -> ObjectPlan:
    """Create or update one object, and verify that it then matches the definition.

    Returns the plan from before the change. Raises Failed if the object cannot be changed or still differs.
    """
    planned = step.plan()
    title = f"{planned.kind} {planned.name}"
    for warning in planned.warnings:
        pipeline.on_progress(f"warning: {warning}")

    if planned.state is State.PRESENT:
        if not pipeline.recovering:
            pipeline.on_progress(f"{title}: present")
        return planned
    if planned.state is State.BLOCKED and planned.optional:
        pipeline.on_progress(f"warning: {planned.why}")
        return planned
    if planned.state is State.BLOCKED:
        raise Failed(planned.why, where=title, remedy=planned.remedy)

    try:
        step.apply(planned)
    except psycopg.Error as error:
        # Another client may have created it at the same moment. A session that has ended cannot check that.
        if postgres.is_lost(error) or step.plan().state is not State.PRESENT:
            raise postgres.failure(error, title, if_denied=str(_ASK_A_DBA), remedy=_CONTINUE) from error

    after = plan_after_change(step, _SPREAD_SECONDS if step.kind in _OUTSIDE_POSTGRES else 0.0)
    if after.state is not State.PRESENT:
        fields = ", ".join(f"{change.field} is {change.have}" for change in after.changes) or after.why
        problem = f"is still {after.state} after the change"
        raise Failed(f"{problem}: {fields}" if fields else problem, where=title)

    pipeline.on_progress(f"{title}: {'created' if planned.state is State.MISSING else 'changed'}")
    return planned


def plan_after_change(step: ProvisioningStep, seconds: float) -> ObjectPlan:
    """Plan a changed object again, retrying for up to `seconds` until it matches the definition.

    In a cluster, the request may reach a broker or worker that has not received the change yet.
    """
    for _ in backoff.pace_attempts(seconds, 0.2):
        after = (step.plan_afterwards or step.plan)()
        if after.state is State.PRESENT:
            break
    return after


def execute_sql(pipeline: Pipeline, planned: ObjectPlan, *, exclusive: bool = False) -> None:
    """Execute an object's planned SQL statements in one transaction, and commit it.

    Writers queue behind the transaction while it waits for a lock, so it uses a short lock timeout and is
    retried. Raises TableBusy after about a minute of retries, and psycopg.Error if a statement fails.
    For `exclusive`, see `table_locks.run`.
    """

    def execute() -> None:
        for statement in planned.sql:
            pipeline.conn.execute(statement)

    outbox = tables.identifier(pipeline.definition.outbox.table)
    table_locks.run(pipeline.conn, [outbox], execute, exclusive=exclusive, on_progress=pipeline.on_progress)


def build_index(pipeline: Pipeline, planned: ObjectPlan) -> None:
    """Execute the statements of `indexes.plan`, committing each one separately.

    Raises TransactionStaysOpen if the wait for open transactions times out. A rerun resumes the build.
    """
    if any(map(indexes.is_concurrent, planned.sql)):
        pipeline.on_progress(
            f"index {planned.name}: building it concurrently, which waits for open transactions"
        )

    for statement in planned.sql:
        if indexes.is_concurrent(statement):
            with _limit_wait_for_transactions(pipeline.conn, planned):
                pipeline.conn.execute(statement)
        else:
            execute_sql(pipeline, replace(planned, sql=(statement,)))


@contextmanager
def _limit_wait_for_transactions(conn: Connection, planned: ObjectPlan) -> Iterator[None]:
    """Limit the time spent waiting for open transactions. On timeout, report the oldest transaction."""
    limit = statements.get("set_lock_timeout")
    conn.execute(limit, {"milliseconds": f"{open_writers.PATIENCE_SECONDS * 1000:.0f}"})
    try:
        yield
    except psycopg.errors.LockNotAvailable as error:
        oldest = next(iter(catalog.read_writers(conn)), "an older transaction")
        raise open_writers.TransactionStaysOpen(oldest, f"{planned.kind} {planned.name}") from error
    finally:
        if conn.info.transaction_status is TransactionStatus.IDLE:
            conn.execute(limit, {"milliseconds": None})  # NULL restores the session's default


def _make_slot(pipeline: Pipeline, planned: ObjectPlan) -> None:
    """Create the slot, or enable failover on an existing slot.

    PostgreSQL creates a slot only after all open write transactions have ended. Raises TransactionStaysOpen
    if that wait times out.
    """
    conn = pipeline.conn
    if planned.state is State.DIFFERENT:
        slots.set_failover(pipeline.definition)
        return

    writers = catalog.read_writers(conn)
    if writers:
        pipeline.on_progress(
            f"slot {planned.name}: waiting for {len(writers)} open transactions, the oldest is {writers[0]}"
        )

    with _limit_wait_for_transactions(conn, planned):
        for statement in planned.sql:
            conn.execute(statement)


def _plan_server(conn: Connection, definition: Definition) -> ObjectPlan:
    live = [catalog.read_slot(conn, shard.postgres.slot) for shard in definition.shards]
    unread = sum(slot is None or not slot.active for slot in live)
    return server.plan(server.read(conn), new_slots=live.count(None), new_senders=unread)


def _plan_table(conn: Connection, definition: Definition) -> ObjectPlan:
    """Plan the outbox table. Scans the table if the constraint on aggregate types has to change."""
    policy = trust.TrustPolicy(definition.outbox.owner)
    if untrusted := trust.find_untrusted_of_outbox(conn, definition.outbox.table, policy):
        return tables.block_untrusted(definition.outbox, untrusted[0])

    live = live_table.read(conn, definition.outbox.table)
    today = datetime.now(UTC).date()
    if live is None and (renamed := tables.block_renamed(conn, definition)):
        return renamed

    days_in_default = tables.read_days_in_default(conn, live, definition.outbox, today)
    rights = catalog.read_rights(conn, definition.outbox.table.schema)
    planned = tables.plan(live, definition.outbox, rights, today, days_in_default)
    if tables.adds_position(live, definition.outbox):
        planned = tables.check_added_position(conn, definition.outbox, planned)
    return dotted_types.with_check(conn, definition, live, planned)


def _plan_publication(conn: Connection, definition: Definition) -> ObjectPlan:
    table = live_table.read(conn, definition.outbox.table)
    return publications.plan(
        catalog.read_publication(conn, definition.postgres.publication, definition.outbox.table),
        definition,
        catalog.read_rights(conn, definition.outbox.table.schema),
        owns_table=table is None or table.ours,
        table_exists=table is not None,
        slot=catalog.read_slot(conn, definition.postgres.slot),
        now=datetime.now(UTC),
    )


def _plan_slot(shard: Pipeline) -> ObjectPlan:
    conn, definition = shard.conn, shard.definition
    live = catalog.read_slot(conn, shard.slot)
    # A recovery advances the slot past the changes that cannot be decoded.
    publication = definition.postgres.publication
    too_old = not shard.recovering and slots.is_undecodable(conn, live, publication, time_limits.PEEK_FIRST)
    rights = catalog.read_rights(conn, definition.outbox.table.schema)
    return second_reader.with_comment(conn, definition, slots.plan(live, definition, rights, too_old=too_old))


def needs_configuration(definition: Definition, done: Plan) -> bool:
    """Return whether the configuration of an external connector has to be deployed.

    This is the case if the connector is not running or the heartbeat table is new. `done` holds the states
    from before `apply`, so a table listed there as missing has just been created.
    """
    new_heartbeat_table = any(
        planned.kind == auxiliary.HEARTBEAT and planned.state is State.MISSING for planned in done.objects
    )
    return new_heartbeat_table or awaits_operator(definition, done)
