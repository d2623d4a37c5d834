"""Read, plan, drop and change the replication slot from which the connector reads.

A slot must be created after its publication. PostgreSQL 17 and earlier refuse to decode WAL written before
the publication existed, and PostgreSQL 18 silently skips the rows in that WAL (both observed in tests).
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress

import psycopg
from psycopg import sql
from psycopg.pq import DiagnosticField, ExecStatus

from outbox_connectors.definition import Definition
from outbox_connectors.errors import Failed, Refused
from outbox_connectors.findings import Finding, NextStep
from outbox_connectors.shared.service import backoff
from outbox_connectors.shared.text.shell import outboxctl, sentence
from outbox_pipeline import sql as statements
from outbox_pipeline.servers import Connection, postgres, time_limits
from outbox_pipeline.servers.plan import (
    FieldChange,
    ObjectPlan,
    State,
    blocked,
    not_permitted,
    quoted,
    text_of,
)
from outbox_pipeline.servers.postgres import lsn, shard_layout
from outbox_pipeline.servers.postgres.catalog import Rights, Sender, Slot, read_slot
from outbox_pipeline.servers.postgres.positions import (
    PLUGIN,
    HolderKind,
    PositionCode,
    SlotAndOffset,
    differences,
    judge,
)
from outbox_pipeline.servers.postgres.shell_commands import CommandTarget, psql

TOO_OLD = FieldChange("created", "before the publication", "after the publication")
_PEEKED_CHANGES = 10_000  # a slot may start with delivered changes that are not confirmed yet
_SKIPPED_PUBLICATION = "55000"  # the SQLSTATE of the warning "skipped loading publication" (pgoutput.c)
KIND = "slot"
_STOP_FIRST = sentence("stop the connector, run {}, and resume the connector", outboxctl("apply"))
POLL_SECONDS = 0.2
HEARTBEAT_SENDER = "outboxctl watch"  # application_name of the sessions that send heartbeats


def find_any(conn: Connection, definition: Definition) -> Slot | None:
    """Return the pipeline's first existing slot, or None if it has no slot.

    Slots are found even if the number of shards on the server differs from the definition.
    """
    live = (existing.definition(definition) for existing in shard_layout.read(conn, definition).shards)
    for name in dict.fromkeys(shard.postgres.slot for shard in (*live, definition.whole)):
        if slot := read_slot(conn, name):
            return slot
    return None


def predates_publication(
    conn: Connection, live: Slot | None, publication: str, seconds: float
) -> bool | None:
    """Return whether an idle slot holds a change that was made while its publication did not exist.

    PostgreSQL 17 and older fail on such a change, and later versions skip it with a warning. In the catalogs,
    this case looks the same as a publication that was altered, or replaced in one transaction. So if the
    publication is newer than the slot's position, the slot is decoded for up to `seconds`. Decoding occupies
    the slot, but consumes nothing.

    Returns None if the slot could not be decoded, because the role lacks REPLICATION or time ran out. Returns
    False if the slot is in use, or if the slot or the publication does not exist.
    """
    if live is None or live.active or live.lost or live.plugin != PLUGIN or live.database != conn.info.dbname:
        return False

    if not _is_publication_newer(conn, live, publication):
        return False

    values = {"slot": live.name, "publication": publication, "changes": _PEEKED_CHANGES}
    warnings: list[str | None] = []

    def note(warning: psycopg.errors.Diagnostic) -> None:
        warnings.append(warning.sqlstate)

    conn.add_notice_handler(note)
    try:
        with conn.transaction():
            conn.execute(statements.get("set_peek_session"), {"milliseconds": int(seconds * 1000)})
            conn.execute(statements.get("peek_slot"), values)
    except psycopg.errors.UndefinedObject:
        return read_slot(conn, live.name) is not None  # a slot that was dropped has the same error code
    except psycopg.Error as error:
        if postgres.is_lost(error):
            raise
        return _SKIPPED_PUBLICATION in warnings or None
    finally:
        conn.remove_notice_handler(note)
    return _SKIPPED_PUBLICATION in warnings


def is_undecodable(conn: Connection, live: Slot | None, publication: str, seconds: float) -> bool:
    """Return whether the slot is known to predate its publication on PostgreSQL 17 or earlier."""
    return postgres.server_major(conn) < 18 and bool(predates_publication(conn, live, publication, seconds))


def is_undecodable_when_released(conn: Connection, definition: Definition) -> bool:
    """Like `is_undecodable`, but wait for a client that may be about to fail on the slot.

    A connector holds an undecodable slot briefly at each retry. A client has shown that it can decode the
    slot once it is streaming, and is assumed to if it still holds the slot after time_limits.PEEK_FIRST.
    """
    if postgres.server_major(conn) >= 18:
        return False

    publication = definition.postgres.publication
    for _ in backoff.pace_attempts(time_limits.PEEK_FIRST, POLL_SECONDS):
        live = read_slot(conn, definition.postgres.slot)
        if live is None or not _is_publication_newer(conn, live, publication):
            return False
        if live.sender is not None:
            if live.sender.state == "streaming":
                return False
        elif (predates := predates_publication(conn, live, publication, time_limits.PEEK_ALL)) is not None:
            return predates  # None can mean that the client has just taken the slot again
    return False


def _is_publication_newer(conn: Connection, live: Slot, publication: str) -> bool:
    values = {"slot": live.name, "publication": publication}
    return conn.execute(statements.get("read_publication_after_slot"), values).fetchone() == (True,)


def plan(live: Slot | None, definition: Definition, rights: Rights, *, too_old: bool = False) -> ObjectPlan:
    """Compare a slot with the definition and return the plan for it. Pure.

    `too_old` means that the slot cannot be decoded; see `is_undecodable`.
    """
    name = definition.postgres.slot
    if live is None:
        return _plan_missing(definition, rights)

    state = _state_under(live, definition)
    worst = judge(state)[0]
    if worst.code == PositionCode.SLOT_FOREIGN:
        return _plan_foreign(worst, state, live)
    if worst.code == PositionCode.SLOT_LOST:
        return _plan_lost(live, worst, name)
    if worst.code == PositionCode.SLOT_TAKEN and live.sender:
        return _plan_active(live.sender, worst, definition)

    if too_old:
        return _plan_too_old(live, definition)
    if wants_failover(definition, rights.server_major) and not live.failover:
        return _plan_failover(live)
    return ObjectPlan(KIND, name, State.PRESENT)


def _plan_failover(live: Slot) -> ObjectPlan:
    """Plan to enable failover on a slot that lacks it, such as one that an older Debezium has recreated."""
    if live.active:  # the slot is delivering and cannot be changed now; this must not block a recovery
        warning = (
            f"slot {live.name} is not a failover slot, and cannot be changed while in use: {_STOP_FIRST}"
        )
        return ObjectPlan(KIND, live.name, State.PRESENT, warnings=(warning,))
    return ObjectPlan(
        KIND,
        live.name,
        State.DIFFERENT,
        changes=(FieldChange("failover", "false", "true"),),
        statement=f"ALTER_REPLICATION_SLOT {quoted(live.name)} (FAILOVER true)",
        why="the statement needs a replication connection, and the slot must not be in use",
    )


def is_lost(conn: Connection, name: str) -> bool:
    """Return whether the slot exists but has been invalidated, for example because its WAL was removed."""
    live = read_slot(conn, name)
    return live is not None and live.lost


def has_heartbeat_sender(conn: Connection) -> bool:
    """Return whether `outboxctl watch` has a session in this database for sending heartbeats."""
    row = conn.execute(statements.get("read_sessions_named"), {"name": HEARTBEAT_SENDER}).fetchone()
    return row is not None and row[0] > 0


def drop(conn: Connection, name: str) -> None:
    """Drop a slot if it exists, waiting for any reader to release it first.

    A connector task holds its slot for a short time after being stopped. Raises Failed if the slot is still
    in use after time_limits.SLOT_RELEASE.

    If a slot is lost, its task polls the slot every two seconds, even after Connect reports the task as
    stopped. Once that slot is dropped, Debezium 2.7 creates or acquires a new slot with the same name before
    the task exits. This function therefore waits for such a task to exit, and then drops the new slot too.
    """
    waiting_pids = []
    if is_lost(conn, name):
        waiting_pids = [pid for (pid,) in conn.execute(statements.get("read_sessions_awaiting_slot"))]
    _drop_when_released(conn, name)
    if not waiting_pids:
        return

    # A session that outlasts this wait belongs to another connector.
    for _ in backoff.pace_attempts(time_limits.SLOT_RELEASE, POLL_SECONDS):
        if not conn.execute(
            "SELECT pid FROM pg_stat_activity WHERE pid = ANY(%s)", [waiting_pids]
        ).fetchall():
            break
    _drop_when_released(conn, name)


def _drop_when_released(conn: Connection, name: str) -> None:
    """Drop the slot if it exists, retrying while it is in use. Raises Failed after SLOT_RELEASE seconds."""
    deadline = time.monotonic() + time_limits.SLOT_RELEASE
    statement = statements.compose("drop_slot", slot=name)
    while (live := read_slot(conn, name)) is not None:
        with suppress(psycopg.errors.ObjectInUse):
            conn.execute(statement)
            return

        if time.monotonic() >= deadline:
            reader = (live.sender and live.sender.user) or "an unknown role"
            raise Failed(
                f"is still in use by {reader} (pid {live.active_pid})",
                where=f"slot {name}",
                remedy="stop that client, then run this command again",
            )
        time.sleep(POLL_SECONDS)


class SlotInUse(Refused):
    """A command needs exclusive use of a slot, but another client is reading it."""

    def __init__(self, name: str) -> None:
        remedy = "stop the connector or other client that is reading the slot, then run this command again"
        super().__init__("another client reads the slot", where=f"slot {name}", remedy=remedy)


@contextmanager
def hold(conn: Connection, definition: Definition) -> Iterator[None]:
    """Prevent other clients from reading the slot during the block. Raises Refused if it is already in use.

    The slot is held by a replication session that never confirms anything, so the slot does not advance.
    """
    name = definition.postgres.slot
    start = sql.SQL("START_REPLICATION SLOT {} LOGICAL 0/0 (proto_version '1', publication_names {})").format(
        sql.Identifier(name), sql.Literal(quoted(definition.postgres.publication))
    )

    with closing(_open_replication_session(definition)) as session:
        pid = session.info.backend_pid
        session.pgconn.exec_(b"SET wal_sender_timeout = 0")  # this client never answers
        result = session.pgconn.exec_(start.as_bytes(session))
        if result.error_field(DiagnosticField.SQLSTATE) == b"55006":  # object_in_use
            raise SlotInUse(name)
        if result.status != ExecStatus.COPY_BOTH:
            reason = (result.error_field(DiagnosticField.MESSAGE_PRIMARY) or b"refused").decode()
            raise Failed(f"cannot be reserved: {reason}", where=f"slot {name}")
        yield

    # Wait until the closed session has released the slot. Running out of time is not an error.
    for _ in backoff.pace_attempts(time_limits.SLOT_RELEASE, POLL_SECONDS):
        if (slot := read_slot(conn, name)) is None or slot.active_pid != pid:
            return


def _open_replication_session(definition: Definition) -> Connection:
    admin, database = definition.postgres.admin, definition.postgres.database
    return postgres.connect(admin, application_name="outboxctl", dbname=database, replication=True)


def set_failover(definition: Definition) -> None:
    """Make an existing slot a failover slot (PostgreSQL 17 and later). The slot must not be in use.

    There is no SQL function for this change, so a replication connection is opened as the admin role. Raises
    Failed if the server rejects the change.
    """
    name = definition.postgres.slot
    with _open_replication_session(definition) as conn:
        # The server waits for a reader of the slot without a limit (measured on PostgreSQL 18).
        cancel_timer = threading.Timer(time_limits.SLOT_RELEASE, conn.cancel_safe)
        cancel_timer.start()
        try:
            result = conn.pgconn.exec_(f"ALTER_REPLICATION_SLOT {quoted(name)} (FAILOVER true)".encode())
        finally:
            cancel_timer.cancel()

        if result.status != ExecStatus.COMMAND_OK:
            reason = (result.error_field(DiagnosticField.MESSAGE_PRIMARY) or b"refused").decode()
            raise Failed(
                f"cannot become a failover slot: {reason}",
                where=f"slot {name}",
                remedy=str(_STOP_FIRST),
            )


def wants_failover(definition: Definition, major: int) -> bool:
    """Return whether the definition requests a failover slot and the server supports it (PostgreSQL 17+)."""
    return definition.postgres.failover and major >= 17


def _plan_missing(definition: Definition, rights: Rights) -> ObjectPlan:
    name = definition.postgres.slot
    ddl = (
        sql.SQL(statements.get("create_slot", rights.server_major)).format(
            slot=sql.Literal(name), failover=sql.Literal(definition.postgres.failover)
        ),
    )
    planned = ObjectPlan(KIND, name, State.MISSING, statement=text_of(ddl), sql=ddl)
    if not rights.may_replicate:
        return not_permitted(
            planned, f"{rights.role} may not create replication slots", rights.replication_remedy
        )
    return planned


def _state_under(live: Slot, definition: Definition) -> SlotAndOffset:
    """Convert a replication slot's state into the input for `positions.judge`.

    Kafka Connect is not queried. If the process using the slot is logged in with the connector's database
    role, it is assumed to be the connector.
    """
    ours = live.sender is not None and live.sender.user == definition.postgres.connector.user
    return SlotAndOffset(
        definition.postgres.slot,
        definition.postgres.database,
        live,
        offset=None,
        log_end=None,
        holder=HolderKind.CONNECTOR if ours else HolderKind.UNKNOWN,
        task_runs=False,
    )


def _plan_foreign(finding: Finding, state: SlotAndOffset, slot: Slot) -> ObjectPlan:
    changes = differences(slot, state.plugin, state.database)
    change = changes[0]
    return blocked(
        KIND,
        state.slot_name,
        f"exists but is not this pipeline's: {change.field} is {change.have}, expected {change.want}",
        str(finding.next_step),
        changes=changes,
    )


def _plan_lost(live: Slot, finding: Finding, name: str) -> ObjectPlan:
    reason = live.invalidation_reason or "wal_removed"
    return blocked(
        KIND,
        name,
        f"is lost ({reason}) and can never be read again: its pending events were not delivered",
        str(finding.next_step),
        changes=[FieldChange("wal_status", f"lost ({reason})", "reserved")],
    )


def _plan_too_old(live: Slot, definition: Definition) -> ObjectPlan:
    return blocked(
        KIND,
        definition.postgres.slot,
        f"is older than the publication {definition.postgres.publication} and cannot be decoded",
        f"{steps_past_publication(definition, live)}  # then resend the rows of {definition.outbox.table} "
        f"that were written since {lsn.shown(live.confirmed_lsn)}",
        changes=[TOO_OLD],
    )


def steps_past_publication(definition: Definition, slot: Slot) -> NextStep:
    """Return the commands with which a user can repair a slot that was created before its publication.

    The commands advance the slot to the end of the WAL. This skips all rows that have not been delivered yet.
    The slot is not advanced if its position has changed since `slot` was read.
    """
    name = [definition.connect.connector] if definition.shard else []
    steps = (
        outboxctl("connectors stop {}", name),
        psql(advance_to_end(slot)),
        outboxctl("connectors offsets reset {}", name),
        outboxctl("connectors resume {}", name),
    )
    return CommandTarget.of(definition).address(NextStep(commands=steps))


def advance_to_end(slot: Slot) -> str:
    """Return a statement that advances a slot to the end of the WAL, unless the slot has moved meanwhile."""
    advance = (
        "SELECT pg_replication_slot_advance(slot_name, pg_current_wal_lsn()) FROM pg_replication_slots "
        "WHERE slot_name = {} AND confirmed_flush_lsn = {}"
    )
    return advance.format(_literal(slot.name), _literal(lsn.text(slot.confirmed_lsn or 0)))


def _plan_active(sender: Sender, finding: Finding, definition: Definition) -> ObjectPlan:
    name = definition.postgres.slot
    user = sender.user or "an unknown role"
    application = f" ({sender.application})" if sender.application else ""
    step = CommandTarget.of(definition).address(finding.next_step)
    return blocked(
        KIND,
        name,
        f"is in use by {user}{application}, pid {sender.pid}, not by {definition.postgres.connector.user}",
        f"{step}; if that client is the connector, set postgres.connector.user "
        "to its role. Otherwise, choose another postgres.slot",
        changes=[FieldChange("active for", user, definition.postgres.connector.user)],
    )


def _literal(name: str) -> str:
    return sql.Literal(name).as_string(None)
