"""The incremental reconciliation, and its checkpoint in the table `<outbox>_checkpoint`.

The checkpoint is stored in the outbox's database, and is written after the rows that it covers. A failover or
a restore therefore rolls both back together. Storing the checkpoint succeeds only if no other process has
changed the checkpoint since it was read.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from itertools import islice
from math import inf
from typing import Any, Final, LiteralString, Self
from uuid import UUID, uuid4

import psycopg
from psycopg import sql
from psycopg.types.json import Jsonb

from outbox_connectors.definition import Definition, RowPolicy
from outbox_connectors.errors import Refused
from outbox_connectors.findings import NextStep, Problem
from outbox_connectors.shared.text.shell import outboxctl, sentence
from outbox_pipeline import sql as statements
from outbox_pipeline.reconciliation import doubt, kept_rows, stored_form
from outbox_pipeline.reconciliation.checkpoint import Checkpoint, OutcomeGroup
from outbox_pipeline.reconciliation.position_set import PositionSet
from outbox_pipeline.reconciliation.rounds import Round, Routing, kafka_lender, poll_until
from outbox_pipeline.reconciliation.rows import (
    FIRST_IDS,
    Rows,
    ServerState,
    open_session,
    read_state,
    unreadable,
)
from outbox_pipeline.reconciliation.status import Awaited, OutboxRow, Outcome, ReconciliationStatus
from outbox_pipeline.reconciliation.stored_form import MalformedCheckpoint
from outbox_pipeline.servers import Connection, postgres
from outbox_pipeline.servers.kafka import GIVE_ADDRESS, UNKNOWN_ADDRESS
from outbox_pipeline.servers.plan import APPLY
from outbox_pipeline.servers.postgres import auxiliary_tables, delete_trigger, position_column
from outbox_pipeline.servers.postgres.outbox_shape import OutboxShape
from outbox_pipeline.servers.postgres.shell_commands import psql
from outbox_pipeline.servers.postgres.step_sql import with_one_lock
from outbox_pipeline.servers.state.format_number import UnknownFormat
from outbox_pipeline.servers.state.scope import LossKind, ScopePart

APPLICATION: Final = "outboxctl reconciliation"
STATEMENT_SECONDS: Final = 120.0
NOTED_SECONDS: Final = 600.0  # how long a process keeps reporting that it has started over
ROWS_SECONDS: Final = 30.0  # between two checks of whether the missing events still have rows
ROWS_SHARE: Final = 0.01  # the largest fraction of time to spend on these checks
IDLE_SECONDS: Final = 60.0  # between two checks of the partitions that have no new records
KEEP_HISTORY: Final = sentence(
    "{}, run {}, and restart the relay", delete_trigger.OPT_IN, outboxctl("relay --init")
)
_AUDIT: Final = sentence("use {} to verify delivery", outboxctl("audit"))


class _SaveResult(Enum):
    STORED = auto()
    CONFLICT = auto()  # another process has stored a checkpoint first
    IN_MEMORY = auto()  # the table cannot be written


@dataclass(frozen=True, slots=True)
class _MissingRows:
    positions: PositionSet
    first_ids: tuple[str, ...] = ()
    existing: PositionSet = field(default_factory=PositionSet)
    due_at: float = -inf  # when all of them are read again, by the server's clock


@dataclass(frozen=True, slots=True)
class _Database:
    """The open connection, and the outbox metadata that is read once per connection."""

    conn: Connection
    shape: OutboxShape
    routing: Routing


def blocker_of(
    state: ServerState, definition: Definition, shape: OutboxShape, rewrite: str = ""
) -> Problem | None:
    """Return why rows cannot be compared incrementally, or None if they can. Pure.

    `rewrite` describes the cost of `outbox.add_position`, for a table without a position column.
    """
    table = definition.outbox.table
    if "" not in state.present:  # the outbox itself has no suffix
        return Problem(
            f"table {table} does not exist", NextStep(f"run {outboxctl('plan')} to see what is missing")
        )
    if state.standby:
        why = "the server is a standby and cannot see the primary's open transactions"
        return Problem(why, NextStep("connect to the primary"))
    if definition.has_kafka and not definition.kafka.client:
        return Problem(UNKNOWN_ADDRESS, NextStep(GIVE_ADDRESS))
    if hidden := unreadable(state, definition):
        remedy = f"grant the role SELECT on {hidden}, and BYPASSRLS if that table has row-level security"
        return Problem(
            f"role {state.role} is not allowed to read table {hidden}", NextStep(remedy), lacks_privilege=True
        )

    if "id" not in shape.columns:
        return Problem(f"table {table} has no event id column", NextStep("set outbox.columns.id"))
    if state.cached_sequence:
        why = (
            f"sequence {state.cached_sequence} has a CACHE above 1, so positions may not follow the "
            "insertion order"
        )
        repair = psql(with_one_lock(f"ALTER SEQUENCE {state.cached_sequence} CACHE 1"), writes=True)
        return Problem(why, NextStep("set the sequence's CACHE to 1", (repair,)))
    if state.sequence is None:
        why = f"table {table} has no sequence-generated column that records the insertion order"
        remedy = f"set outbox.add_position: true and run {outboxctl('apply')}; {rewrite}"
        if definition.observed:
            remedy = f"write a definition file with {outboxctl('adopt')}, then {remedy}"
        if "position" in shape.columns:
            remedy = (
                f"make column {shape.columns['position']} NOT NULL, and fill it from a sequence that is "
                "owned by the column and has INCREMENT 1, MINVALUE 1 and NO CYCLE"
            )
        return Problem(why, NextStep(f"{remedy}. Until then, {_AUDIT}"))

    if state.last is None:
        why = f"role {state.role} is not allowed to read sequence {state.sequence}"
        return Problem(why, NextStep(f"grant the role SELECT on {state.sequence}"), lacks_privilege=True)
    return None


def with_limits(
    status: ReconciliationStatus,
    state: ServerState,
    definition: Definition,
    blocker: Problem | None,
    *,
    relayed: bool,
) -> ReconciliationStatus:
    """Return a copy of `status` that explains why some events cannot be verified, if applicable. Pure.

    The reason is reported as a fault if the blocker has repair commands. With `outbox.rows: kept`, a missing
    privilege and a missing or disabled delete trigger are faults too.
    """
    status = replace(status, rows_kept=state.rows_kept)
    # An `observed` definition is derived from live servers, not from a file, so it promises nothing.
    promised = definition.outbox.rows is RowPolicy.KEPT and not definition.observed

    if blocker is not None:
        step = blocker.next_step
        status = replace(status, unavailable=blocker.cause, remedy=str(step.advice), repair=step.commands)
        if step.commands or (promised and blocker.lacks_privilege):
            return replace(status, fault=f"delivery cannot be verified: {blocker.cause}")
    if state.rows_kept or "" not in state.present:
        return status

    # --no-notify leaves the wake-up trigger as it is, whether or not the relay was set up with one.
    set_up = outboxctl("relay --init --no-notify") if relayed else APPLY
    if promised:
        problem = "missing" if state.trigger is None else "disabled"
        fault = (
            f"trigger {delete_trigger.NAME} of table {definition.outbox.table} is {problem}, so a lost "
            "event would go unnoticed if its row were deleted"
        )
        remedy = "restore the trigger. If your application deletes rows, set outbox.rows: deleted instead"
        return replace(status, fault=fault, remedy=remedy, repair=(set_up,))

    opt_in = f"{delete_trigger.OPT_IN} and run {set_up}"
    if definition.observed:
        opt_in = f"write a definition file with {outboxctl('adopt')}. Then, {opt_in}"
    return replace(status, remedy=status.remedy or opt_in)


def count_stored_missing(conn: Connection, definition: Definition) -> int:
    """Return the number of missing events in the stored checkpoint.

    Returns 0 if the checkpoint is unreadable or untrusted. Raises UnknownFormat if its format is unsupported.
    """
    table = auxiliary_tables.name(definition.outbox.table, "checkpoint")
    name = sql.Identifier(table.schema, table.name)
    try:
        query = statements.compose("checkpoint_read", table=name)
        with conn.transaction():
            conn.execute("SET LOCAL lock_timeout = '2s'")
            row = conn.execute(query, {"version": None}).fetchone()
        return stored_form.parse(row[1], f"the row in table {table}").status(0.0).missing if row else 0
    except UnknownFormat:
        raise
    except (
        psycopg.errors.UndefinedTable,
        psycopg.errors.InsufficientPrivilege,
        psycopg.errors.LockNotAvailable,
        Refused,
        MalformedCheckpoint,
    ):
        return 0  # `Reconciler.step` reports the reason


class Reconciler:
    """Advances a pipeline's checkpoint and reports its status. Use it as a context manager, or call `close`.

    It opens one PostgreSQL session on demand, and is not thread-safe. Progress is kept only in memory if
    `store` is False, or if the checkpoint table is missing or not writable. Slot positions are ignored while
    another session holds the pipeline's lock, so a command that holds the lock must pass its backend's pid as
    `lock_holder`.

    Methods raise OutboxError, such as Unreachable, and can be called again afterwards.
    """

    def __init__(self, definition: Definition, *, store: bool = True, lock_holder: int | None = None) -> None:
        self._definition = definition.whole
        self._store = store
        self._lock_holder = lock_holder
        self._borrow_kafka = kafka_lender(definition)
        self._database: _Database | None = None
        self._checkpoint = Checkpoint()
        self._version: UUID | None = None  # of the stored checkpoint from which this one descends
        self._saved: dict[str, Any] = {}  # what was last stored, without its times
        self._blocker: Problem | None = None
        self._rewrite = ""  # what `outbox.add_position` would cost, if the table has no position
        self._table_usable = True
        self._idle_checked_at = -inf  # of time.monotonic
        self._missing = _MissingRows(PositionSet())
        self._started_over: tuple[str, float] = ("", 0.0)  # why, and when

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        if self._database:
            self._database.conn.close()
        self._database = None

    def step(
        self, seconds: float = 2.0, *, wait: bool = False, send_heartbeat: Callable[[], object] | None = None
    ) -> ReconciliationStatus:
        """Compare new rows and records for up to about `seconds`, and store the checkpoint.

        If `wait` is set, the step continues until every row committed before the call has an outcome, or the
        time is up. While rows are waiting for a slot to advance, `send_heartbeat` is called once a second,
        because an idle slot advances only after a heartbeat.

        If there is a blocker, nothing is compared, and the status field `unavailable` gives the cause.
        """
        deadline = time.monotonic() + seconds

        def awaits_slot() -> bool:
            return self._checkpoint.awaited is Awaited.PUBLISHER and not self._checkpoint.relayed

        with self._connect_and_load() as rows:
            if self._blocker:
                if self._checkpoint.started_over:  # store it now, as the cause may not be detectable later
                    self._save(rows)
                self._note_start_over(rows)
                return self._read_status(rows)

            began = rows.state.at
            checkpoint = self._checkpoint
            for _ in poll_until(deadline, send_heartbeat, awaits_slot):
                self._run_round(rows, deadline)
                if (checkpoint.compared_until or 0) >= began:
                    break
                if not wait and not _needs_another_round(checkpoint):
                    break
                rows.refresh()
                if blocker_of(rows.state, self._definition, rows.shape):
                    break

            self._save(rows)
            self._note_start_over(rows)
            return self._read_status(rows)

    def _run_round(self, rows: Rows, deadline: float) -> None:
        """Run one round. Idle partitions are checked only in the first round, and then every IDLE_SECONDS."""
        assert self._database is not None
        routing, now = self._database.routing, time.monotonic()
        skips_idle = now < self._idle_checked_at + IDLE_SECONDS

        with self._borrow_kafka() as kafka:
            Round(
                self._definition, routing, self._checkpoint, rows, kafka, deadline, skips_idle=skips_idle
            ).run(self._lock_holder)
        if not skips_idle:
            self._idle_checked_at = now

    def status(self) -> ReconciliationStatus:
        """Return the result of the last step, which another process may have run. Does not contact Kafka."""
        with self._connect_and_load() as rows:
            self._note_start_over(rows)
            return self._read_status(rows)

    def rows(self, *outcomes: Outcome) -> Iterator[list[OutboxRow]]:
        """Yield batches of the existing rows with these outcomes, by position. DELIVERED is not supported."""
        with self._connect_and_load() as rows:
            positions = self._checkpoint.positions(*outcomes)
            if Outcome.IN_FLIGHT in outcomes:
                positions |= self._checkpoint.in_flight
            yield from rows.read_batches(positions)

    def outcome_of(self, position: int) -> Outcome:
        """Return the outcome of the existing row at `position`, as of the last step."""
        with self._connect_and_load():
            return Outcome.UNKNOWN if self._blocker else self._checkpoint.outcome_of(position)

    def apply_comparison(self, compared: Checkpoint, found: PositionSet) -> bool:
        """Store the result of a comparison in the checkpoint. Returns False if it cannot be stored.

        `found` holds the rows whose records the comparison saw. If the checkpoint is behind, this first takes
        a `step`, which reads Kafka.
        """
        stored = self.load_checkpoint()
        if stored and self._store and stored.needs_step_before(compared, found):
            self.step()

        while True:  # again if another process has stored a checkpoint first
            with self._connect_and_load() as rows:
                if self._blocker or not self._stores(rows.state):
                    return False
                self._checkpoint.apply_comparison(compared, found, rows.state.at)
                result = self._save(rows)
                if result is not _SaveResult.CONFLICT:
                    return result is _SaveResult.STORED

    def note_pruned(self, verified: PositionSet) -> None:
        """Record that a comparison has verified the rows at these positions.

        The rows may since have been pruned. Any that were in flight, missing or unknown are treated as
        delivered.
        """
        while True:  # again if another process has stored a checkpoint first
            with self._connect_and_load() as rows:
                self._checkpoint.note_found(verified)
                if self._blocker or self._save(rows) is not _SaveResult.CONFLICT:
                    return

    def note_published(self, positions: PositionSet) -> None:
        """Mark the missing rows among `positions` as delivered, once Kafka has acknowledged them."""
        while True:  # again if another process has stored a checkpoint first
            with self._connect_and_load() as rows:
                if self._blocker:
                    return
                self._checkpoint.note_found(positions & self._checkpoint.positions(Outcome.MISSING))
                if self._save(rows) is not _SaveResult.CONFLICT:
                    return

    def read_losses(self, *outcomes: Outcome) -> list[OutcomeGroup]:
        """Return the groups of events that currently have one of these outcomes."""
        with self._connect_and_load():
            return self._checkpoint.losses(*outcomes)

    def read_losses_in(self, part: ScopePart) -> list[OutcomeGroup]:
        """Return the events that a scope part identifies, or an empty list if the scope is out of date."""
        with self._connect_and_load():
            losses = self._checkpoint.losses(Outcome(part.kind), up_to=part.number)
            return losses if self._checkpoint.scope_of(part.kind, losses) == part else []

    def count_without_row(self, losses: Sequence[OutcomeGroup]) -> int:
        """Count the events in `losses` that have no row. Such events are invisible to `compare`."""
        with self._connect_and_load() as rows:
            positions = PositionSet.union(group.positions for group in losses)
            gone = PositionSet() if self._blocker else positions - rows.read_existing(positions)
            return len(gone) + sum(group.unlisted for group in losses)

    def write_off(self, reason: str, losses: Sequence[OutcomeGroup]) -> None:
        """Write off these events, which clears their alert. Raises Refused if that cannot be stored."""
        while True:  # again if another process has stored a checkpoint first
            with self._connect_and_load() as rows:
                changed = deepcopy(self._checkpoint)
                changed.write_off(losses, f"{reason} ({rows.state.role})", rows.state.at)
                if changed == self._checkpoint:
                    return

                before = self._checkpoint
                self._checkpoint = changed
                result = self._save(rows)
                if result is _SaveResult.CONFLICT:
                    continue
                if result is _SaveResult.STORED:
                    return

                self._checkpoint = before
                raise Refused(
                    f"role {rows.state.role} cannot store the checkpoint",
                    where=f"table {auxiliary_tables.name(self._definition.outbox.table, 'checkpoint')}",
                    remedy=f"run {outboxctl('apply')}, use a role that may write to this table, and "
                    "terminate any session that has locked it",
                )

    def load_checkpoint(self) -> Checkpoint | None:
        """Return the checkpoint, or None if it does not apply to the current rows."""
        with self._connect_and_load():
            return None if self._blocker else self._checkpoint

    @contextmanager
    def _connect_and_load(self) -> Iterator[Rows]:
        """Connect, read the stored checkpoint, and check that it still applies to this server and table.

        Outdated state is dropped in memory only. Sets `_blocker`, and yields even if there is a blocker. The
        session stays open afterwards, unless a psycopg error is raised.
        """
        try:
            rows = self._connect()
            state = rows.state
            if "position" not in rows.shape.columns:
                self._rewrite = position_column.estimate_rewrite(rows.conn, rows.shape.table)
            self._blocker = blocker_of(state, self._definition, rows.shape, self._rewrite)
            self._load(rows)
            self._checkpoint.follow_server(state.server)
            if self._definition.has_kafka:
                self._checkpoint.follow_template(self._definition.kafka.topic)
            self._blocker = self._blocker or self._follow_sequence(rows)
            yield rows
        except psycopg.Error as error:
            self.close()
            raise postgres.failure(error) from error

    def _follow_sequence(self, rows: Rows) -> Problem | None:
        """Restart the comparison if positions were reused.

        Returns a blocker if some rows have positions beyond the sequence's current value.
        """
        doubt.follow_sequence(self._checkpoint, rows)
        if not rows.is_ahead_of_sequence():
            return None

        why = f"some rows have positions beyond the current value of sequence {rows.state.sequence}"
        if not rows.state.always:  # writers may choose positions, so this can be how the table is used
            return Problem(
                why,
                NextStep(
                    "advance the sequence with setval, and stop assigning positions explicitly. Until then, "
                    f"{_AUDIT}"
                ),
            )

        setval = sql.SQL("SELECT setval({0}, greatest(nextval({0}), {1}))")
        statement = setval.format(rows.state.sequence, rows.read_last_number()).as_string(None)
        remedy = "move the sequence past these rows. If a topic is compacted, recover missing events first"
        return Problem(why, NextStep(remedy, (psql(statement, writes=True),)))

    def _connect(self) -> Rows:
        """Read the server's state, opening a new session if necessary.

        If a new session finds that the server has restarted or changed, the checkpoint in memory is dropped.
        """
        definition = self._definition
        if self._database:
            conn, shape = self._database.conn, self._database.shape
            try:
                state = read_state(conn, definition, shape)
                if state.sequence:  # otherwise it may have been added since
                    return Rows(conn, definition, shape, state)
            except psycopg.Error as error:
                if not postgres.is_lost(error):
                    raise
            self.close()

        conn = postgres.connect_as_admin(definition, APPLICATION, only_look=True)
        try:
            shape = open_session(conn, definition, STATEMENT_SECONDS)
            conn.execute(statements.get("reconcile_set_index_scans"))
            self._database = _Database(conn, shape, Routing.of(definition, shape))
        finally:
            if not self._database:
                conn.close()

        state = read_state(conn, definition, shape)
        if state.server != self._checkpoint.server:  # the state in memory may predate a restore or failover
            self._checkpoint = Checkpoint()
            self._version = None
            self._saved = {}
        return Rows(conn, definition, shape, state)

    def _load(self, rows: Rows) -> None:
        """Load the stored checkpoint, unless the one in memory is based on the same version.

        If the table cannot be used, the checkpoint in memory is kept. A malformed or deleted checkpoint is
        replaced with an empty one. Raises UnknownFormat if the stored format is unsupported.
        """
        if "checkpoint" not in rows.state.readable:
            self._version = None
            self._saved = {}
            self._table_usable = False
            return
        try:
            version, text = self._execute(rows, "checkpoint_read", {"version": self._version}) or (None, None)
        except Refused:  # another role's code would run, so the rows are compared in memory
            self._table_usable = False
            return
        except psycopg.errors.LockNotAvailable:
            self._note_locked(rows)
            return
        self._table_usable = True
        if version == self._version:
            return

        table = auxiliary_tables.name(self._definition.outbox.table, "checkpoint")
        try:
            self._checkpoint = (
                stored_form.parse(text, f"the row in table {table}") if version else Checkpoint()
            )
            self._saved = stored_form.without_times(stored_form.document(self._checkpoint))
        except MalformedCheckpoint as error:
            why = f"the checkpoint in table {table} was malformed: {error}"
            self._checkpoint = Checkpoint(first_look=False, started_over=why)
            self._saved = {}
        self._version = version  # not after UnknownFormat, or the next step would overwrite the row

    def _note_start_over(self, rows: Rows) -> None:
        if self._checkpoint.started_over:
            self._started_over = self._checkpoint.started_over, rows.state.at
            self._checkpoint.started_over = ""

    def _note_locked(self, rows: Rows) -> None:
        """Keep the checkpoint in memory, so that a lock on its table cannot block a recovery."""
        table = auxiliary_tables.name(self._definition.outbox.table, "checkpoint")
        self._table_usable = False
        self._started_over = f"another session holds a lock on table {table}", rows.state.at

    def _stores(self, state: ServerState) -> bool:
        return self._store and self._table_usable and "checkpoint" in state.writable

    def _save(self, rows: Rows) -> _SaveResult:
        """Store and commit the checkpoint, unless only its timestamps have changed."""
        if not self._stores(rows.state):
            return _SaveResult.IN_MEMORY
        document = stored_form.document(self._checkpoint)
        if stored_form.without_times(document) == self._saved:
            return _SaveResult.STORED

        values = {"version": uuid4(), "expected": self._version, "state": Jsonb(document)}
        try:
            stored = self._execute(rows, "checkpoint_write", values)
        except psycopg.errors.LockNotAvailable:
            self._note_locked(rows)
            return _SaveResult.IN_MEMORY
        if stored is None:
            return _SaveResult.CONFLICT

        self._version = stored[0]
        self._saved = stored_form.without_times(document)
        return _SaveResult.STORED

    def _execute(self, rows: Rows, name: LiteralString, values: dict[str, Any]) -> tuple[Any, ...] | None:
        table = auxiliary_tables.name(self._definition.outbox.table, "checkpoint")
        query = statements.compose(name, table=rows.names.qualified(table.name))
        return rows.conn.execute(query, values).fetchone()

    def _scope(self, kind: LossKind) -> str:
        losses = self._checkpoint.losses(Outcome(kind))
        return str(self._checkpoint.scope_of(kind, losses)) if losses else ""

    def _read_status(self, rows: Rows) -> ReconciliationStatus:
        checkpoint, state = self._checkpoint, rows.state
        status = checkpoint.status(state.at)

        missing = checkpoint.positions(Outcome.MISSING)
        if not self._blocker:
            self._missing = _read_missing_rows(rows, missing, self._missing)

        status = with_limits(status, state, self._definition, self._blocker, relayed=checkpoint.relayed)
        with_row = len(self._missing.existing) if missing == self._missing.positions else len(missing)
        why, when = self._started_over
        archived = "history" in state.present and self._definition.keeps_history
        unarchived = checkpoint.relayed and not archived
        if unarchived and self._definition.has_kafka and not status.unavailable and not status.fault:
            status = replace(status, rows_kept=False, remedy=str(KEEP_HISTORY))  # a confirmation is no proof
        return replace(
            status,
            kept_since=kept_rows.kept_since(state.trigger, checkpoint.late_trigger),
            before_recovery=_before_recovery(self._definition, rows.shape, self._rewrite),
            missing_without_row=status.missing - with_row,
            missing_ids=self._missing.first_ids if missing else (),
            by_batch_numbers=not self._definition.has_kafka or unarchived,
            stored=self._stores(state),
            started_over=why if state.at < when + NOTED_SECONDS else "",
            missing_scope=self._scope(LossKind.MISSING),
            unknown_scope=self._scope(LossKind.UNKNOWN),
        )


def _read_missing_rows(rows: Rows, missing: PositionSet, known: _MissingRows) -> _MissingRows:
    """Find the missing events that still have a row. Until `known.due_at`, only new positions are queried.

    While a slot is lost, every step adds missing rows. Rereading all of them each time would be too slow.
    """
    if rows.state.at > known.due_at:
        began = time.monotonic()
        existing = rows.read_existing(missing)
        pause = max(ROWS_SECONDS, (time.monotonic() - began) / ROWS_SHARE)
        return _MissingRows(missing, rows.read_first_ids(existing), existing, rows.state.at + pause)

    existing = (known.existing & missing) | rows.read_existing(missing - known.positions)
    same_first = list(islice(existing, FIRST_IDS)) == list(islice(known.existing, FIRST_IDS))
    first_ids = known.first_ids if same_first else rows.read_first_ids(existing)
    return _MissingRows(missing, first_ids, existing, known.due_at)


def _before_recovery(definition: Definition, shape: OutboxShape, rewrite: str) -> str:
    """Return the step that is needed before `recover` can run, or "" if there is none."""
    if "position" in shape.columns or definition.outbox.add_position or definition.observed or not shape.live:
        return ""
    return f"set outbox.add_position: true, so that recover can add a column that orders the rows; {rewrite}"


def _needs_another_round(checkpoint: Checkpoint) -> bool:
    if not checkpoint.marks:
        return True
    return checkpoint.target is not None and not checkpoint.topics.keys() <= checkpoint.marks[-1].ends.keys()
