"""The incremental reconciliation, and its checkpoint in the table `<outbox>_checkpoint`.

The checkpoint is in the outbox's database and is written after the rows that it covers, so a failover or a
restore takes both back together. It is replaced only if nobody else has replaced it since it was read.
"""

from __future__ import annotations

import time
import zlib
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Final, LiteralString, Self
from uuid import UUID, uuid4

import psycopg
from psycopg import sql
from psycopg.types.json import Jsonb

from outbox_connectors.definition import Definition
from outbox_connectors.errors import Failed, Refused
from outbox_pipeline import sql as statements
from outbox_pipeline.reconciliation import stamps
from outbox_pipeline.reconciliation.checkpoint import Checkpoint, Mark
from outbox_pipeline.reconciliation.position_set import PositionSet
from outbox_pipeline.reconciliation.rounds import Round, Routing, lender, pauses
from outbox_pipeline.reconciliation.rows import Rows, ServerState, open_session, read_state, unreadable
from outbox_pipeline.reconciliation.stamps import Stamp
from outbox_pipeline.reconciliation.standing import PUBLISHER, UNRESOLVED, OutboxRow, Outcome, Standing
from outbox_pipeline.servers import Connection, auxiliary_tables, postgres, trust
from outbox_pipeline.servers.outbox_shape import IdKind, OutboxShape

APPLICATION: Final = "outboxctl reconciliation"
STATEMENT_SECONDS: Final = 120.0
_UNREADABLE: Final = (LookupError, TypeError, ValueError, AttributeError, zlib.error)
_AUDIT: Final = "outboxctl audit compares the rows all at once"
UNKEPT: Final = (
    "rows are deleted before they can be compared with Kafka (keep=False)",
    "keep the rows, and let outboxctl prune delete them",
)


def obstacle(state: ServerState, definition: Definition, shape: OutboxShape) -> tuple[str, str] | None:
    """Return why rows cannot be compared step by step, and the remedy. Pure."""
    table = definition.outbox.table
    if "" not in state.present:
        return f"table {table} does not exist", "run outboxctl plan to see what is missing"
    if state.standby:
        return "the server is a standby, which does not know the open transactions", "connect to the primary"
    if hidden := unreadable(state, definition):
        return f"role {state.role} may not read table {hidden}", f"grant it SELECT on {hidden}"
    if "id" not in shape.columns:
        return f"the rows of {table} have no id", "set outbox.columns.id"
    if state.sequence is None:
        why = f"table {table} has no column that a sequence fills in the order of the INSERTs"
        return why, f"set outbox.add_position: true and run outboxctl apply; until then {_AUDIT}"
    if state.last is None:
        return (
            f"role {state.role} may not read sequence {state.sequence}",
            f"grant it SELECT on {state.sequence}",
        )
    return None


def stored_missing(conn: Connection, definition: Definition) -> int:
    """Return how many events the stored checkpoint calls missing; 0 if it cannot be read or trusted."""
    table = auxiliary_tables.name(definition.outbox.table, "checkpoint")
    name = sql.Identifier(table.schema, table.name)
    try:
        untrusted = trust.find_untrusted(conn, [name.as_string(conn)])
        if any(one.owner != definition.outbox.owner for one in untrusted):
            return 0
        query = statements.compose("checkpoint_read", table=name)
        with conn.transaction():
            row = conn.execute(query, {"version": None}).fetchone()
        return Checkpoint.of_document(row[1]).standing(0.0).missing if row else 0
    except (psycopg.errors.UndefinedTable, psycopg.errors.InsufficientPrivilege, *_UNREADABLE):
        return 0  # a step says why


class Reconciler:
    """Moves a pipeline's checkpoint and answers from it. Use it as a context manager, or call `close`.

    It has one PostgreSQL session, which it opens when needed, and is not thread-safe. With `store=False`, or
    without the table or the privilege, its progress stays in memory. A command that holds the pipeline's lock
    passes its backend's pid as `lock_holder`: while another session holds the lock, no row becomes missing.

    Methods raise OutboxError, such as Unreachable, and can be called again afterwards.
    """

    def __init__(self, definition: Definition, *, store: bool = True, lock_holder: int | None = None) -> None:
        self._definition, self._store, self._lock_holder = definition.whole, store, lock_holder
        self._borrow_kafka = lender(definition)
        self._session: tuple[Connection, OutboxShape, Routing] | None = None
        self._checkpoint = Checkpoint()
        self._version: UUID | None = None  # of the stored checkpoint from which this one descends
        self._saved: dict[str, Any] = {}
        self._obstacle: tuple[str, str] | None = None
        self._trusted = True
        self._missing: tuple[PositionSet, tuple[str, ...]] = (PositionSet(), ())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        if self._session:
            self._session[0].close()
        self._session = None

    def step(
        self, seconds: float = 2.0, *, wait: bool = False, tick: Callable[[], object] | None = None
    ) -> Standing:
        """Compare the rows and records that are new, for about `seconds` at most, and store the checkpoint.

        With `wait`, it goes on until every row committed before the call is decided. It then calls `tick`
        once a second while rows wait for a slot's confirmation, which an idle slot gives only after a tick.
        """
        deadline = time.monotonic() + seconds

        def awaits_slot() -> bool:
            return self._checkpoint.waiting_for == PUBLISHER and not self._checkpoint.relayed

        with self._loaded() as rows:
            began = rows.state.at
            if not self._obstacle and self._may_reuse_ids(rows):
                self._recheck(rows)
                self._checkpoint.witness, self._checkpoint.restarted_at = None, began
            for _ in () if self._obstacle else pauses(deadline, tick, awaits_slot):
                self._round(rows, deadline)
                checkpoint, target = self._checkpoint, self._checkpoint.target
                new_topics = (
                    target is not None and checkpoint.topics.keys() - checkpoint.marks[-1].ends.keys()
                )
                if (checkpoint.proven_at or 0) >= began or not (wait or new_topics):
                    break
                rows.state = read_state(rows.conn, self._definition, rows.shape)
            if not self._obstacle:
                self._save(rows)
            return self._standing(rows)

    def _round(self, rows: Rows, deadline: float) -> None:
        assert self._session is not None
        checkpoint, state = self._checkpoint, rows.state
        checkpoint.follow_publisher(relayed=not self._definition.has_kafka or rows.is_relayed())
        with self._borrow_kafka() as kafka:
            this = Round(self._definition, self._session[2], checkpoint, rows, kafka, deadline)
            mark = Mark(
                state.at, this.vouched(self._lock_holder), this.ends(), rows.last_position(), rows.writers()
            )
            if state.always:
                checkpoint.note_insertions(state.inserted, mark.position, state.at)
            checkpoint.add_mark(mark)
            checkpoint.settle(mark.writers, rows.log_end())
            if (target := checkpoint.target) and this.admit(target):
                this.read(target)
                this.judge(target)
                checkpoint.note_deletions(state.deleted, state.at)
                checkpoint.prove()

    def standing(self) -> Standing:
        """Return the result of the last step, whoever took it. Does not contact Kafka."""
        with self._loaded() as rows:
            return self._standing(rows)

    def rows(self, *outcomes: Outcome) -> Iterator[list[OutboxRow]]:
        """Yield the existing rows with these outcomes (not DELIVERED) in batches, by position."""
        with self._loaded() as rows:
            flying = self._checkpoint.in_flight if Outcome.IN_FLIGHT in outcomes else PositionSet()
            yield from rows.listed(self._checkpoint.positions(*outcomes) | flying)

    def outcome_of(self, position: int) -> Outcome:
        """Return the outcome of the existing row at `position`, as of the last step."""
        with self._loaded():
            return Outcome.UNKNOWN if self._obstacle else self._checkpoint.outcome_of(position)

    def deletable(self, catch_up: Callable[[], object] = lambda: None) -> sql.Composable | None:
        """Return the SQL condition for rows that are delivered, superseded or written off.

        Reads all rows. Those that were written after their positions had been compared are in flight again,
        and `catch_up` is then called to take steps. Returns None if the checkpoint cannot vouch for all rows.
        """
        with self._loaded() as rows:
            if self._obstacle:
                return None
            last, withdrawn = self._checkpoint.position, self._recheck(rows)
        if withdrawn:
            catch_up()
        with self._loaded() as rows:
            checkpoint = self._checkpoint
            if self._obstacle or withdrawn is None or not rows.state.always or checkpoint.unvouched:
                return None
            return rows.stamped(
                "reconcile_deletable",
                checkpoint.stamps,
                last=sql.Literal(min(last, checkpoint.position)),
                kept=sql.Literal(checkpoint.sought.multirange()),
                history=sql.Literal("{" + ",".join(map(str, rows.state.history_leaves)) + "}"),
            )

    def _recheck(self, rows: Rows) -> bool | None:
        """Withdraw the proof of rewritten rows. Returns whether there were any; None: it is not known."""
        last, transactions = self._checkpoint.position, rows.transactions()
        shared = rows.share_positions()
        found = PositionSet() if shared else rows.rewritten(self._checkpoint.stamps, last)
        by_topic = rows.by_topic(found.first, found.last, found) if found else {}
        while True:
            checkpoint = self._checkpoint
            if shared:  # once one of two such rows is gone, nothing shows whose record was found
                checkpoint.stamps = [Stamp(checkpoint.position, 0, 0)]
            else:
                checkpoint.note_rewritten(found, timed="occurred_at" in rows.shape.columns, at=rows.state.at)
                checkpoint.withdraw(by_topic)
                checkpoint.stamps = stamps.checked(checkpoint.stamps, last, *transactions)
            if self._save(rows):
                return None if shared else bool(found)
            self._load(rows)

    def _may_reuse_ids(self, rows: Rows) -> bool:
        """Return whether serial ids may have been given out again behind the checkpoint."""
        witness = self._checkpoint.witness
        if witness is None or rows.shape.id_kind is IdKind.UUID:
            return False
        if witness.at < self._checkpoint.restarted_at:  # another row can have the witness's fingerprint
            return True
        return rows.fingerprint(witness.position) not in ("", witness.fingerprint)

    def note_pruned(self, count: int) -> None:
        """Store that `count` rows were deleted after they had been compared."""
        while True:
            with self._loaded() as rows:
                self._checkpoint.note_pruned(count, rows.state.deleted, rows.state.at)
                if self._obstacle or self._save(rows):
                    return

    def write_off(
        self,
        reason: str,
        *,
        ids: Sequence[object] | None = None,
        outcomes: Collection[Outcome] = UNRESOLVED,
        dry_run: bool = False,
    ) -> int:
        """Give up the rows with these outcomes, or those among them with these ids, and return their number.

        The reason is stored with the role's name and the time. Raises Refused if it cannot be stored.
        """
        while True:
            with self._loaded() as rows:
                only = None if ids is None else rows.numbers_of(ids)
                changed = Checkpoint.of_document(self._checkpoint.document())
                count = changed.write_off(outcomes, only, f"{reason} ({rows.state.role})", rows.state.at)
                if dry_run or not count:
                    return count
                if not self._stores(rows.state):
                    raise Refused(
                        f"role {rows.state.role} cannot store the checkpoint",
                        where=f"table {auxiliary_tables.name(self._definition.outbox.table, 'checkpoint')}",
                        remedy="run outboxctl apply, and use a role that may write to this table",
                    )
                self._checkpoint = changed
                if self._save(rows):
                    return count

    def stored_checkpoint(self) -> Checkpoint | None:
        """Return the checkpoint, or None if it says nothing about the present rows."""
        with self._loaded():
            return None if self._obstacle else self._checkpoint

    @contextmanager
    def _loaded(self) -> Iterator[Rows]:
        try:
            rows = self._connected()
            state = rows.state
            self._obstacle = obstacle(state, self._definition, rows.shape)
            self._load(rows)
            self._checkpoint.follow_server(state.server)
            self._obstacle = self._obstacle or self._follow_sequence(rows)
            yield rows
        except psycopg.Error as error:
            self.close()
            raise postgres.failure(error) from error

    def _follow_sequence(self, rows: Rows) -> tuple[str, str] | None:
        """Start over if the rows were numbered anew. Returns an obstacle if the sequence lags."""
        checkpoint, state = self._checkpoint, rows.state
        last = state.last or 0
        if last < checkpoint.position:
            last = rows.last_position()  # the checkpoint may be newer than `state`
        doubted = checkpoint.may_be_renumbered(state.numbering, last)
        if (doubted or not state.always or not checkpoint.position) and rows.is_ahead_of_sequence():
            why = f"rows have positions that sequence {state.sequence} has not reached"
            return why, f"let only the sequence number the rows (setval); until then {_AUDIT}"
        if doubted:
            witness, checkpoint.restarted_at = checkpoint.witness, state.at
            if witness and witness.fingerprint and witness.fingerprint == rows.fingerprint(witness.position):
                checkpoint.rewind(last)
            else:
                checkpoint.start_over(state.numbering, ids_repeat=rows.shape.id_kind is not IdKind.UUID)
        checkpoint.numbering = list(state.numbering)
        return None

    def _connected(self) -> Rows:
        definition = self._definition
        if self._session:
            conn, shape, _ = self._session
            try:
                state = read_state(conn, definition, shape)
                if state.sequence:  # otherwise it may have been added since
                    return Rows(conn, definition, shape, state)
            except psycopg.Error as error:
                if not postgres.is_lost(error):
                    raise
            self.close()
        conn = postgres.as_admin(definition, APPLICATION, only_look=True)
        try:
            shape = open_session(conn, definition, STATEMENT_SECONDS)
            self._session = conn, shape, Routing.of(definition, shape)
        finally:
            if not self._session:
                conn.close()
        state = read_state(conn, definition, shape)
        if state.server != self._checkpoint.server:  # what is only in memory may be of a lost history
            self._checkpoint, self._version, self._saved = Checkpoint(), None, {}
        self._trusted = False
        return Rows(conn, definition, shape, state)

    def _load(self, rows: Rows) -> None:
        if "checkpoint" not in rows.state.readable:
            self._version, self._saved, self._trusted = None, {}, False
            return
        outbox = self._definition.outbox
        table = auxiliary_tables.name(outbox.table, "checkpoint")
        if not self._trusted:  # a trigger or a policy of another role would run with this role's privileges
            found = trust.find_untrusted(rows.conn, [rows.names.qualified(table.name).as_string(rows.conn)])
            self._trusted = all(one.owner == outbox.owner for one in found)
        if not self._trusted:
            return
        version, document = self._execute(rows, "checkpoint_read", {"version": self._version}) or (None, None)
        if version == self._version:
            return
        try:
            self._checkpoint = Checkpoint.of_document(document) if version else Checkpoint()
        except _UNREADABLE as error:
            remedy = "delete its row: all rows are then compared again"
            raise Failed(
                f"the checkpoint is unreadable: {error}", where=f"table {table}", remedy=remedy
            ) from None
        self._version, self._saved = version, _substance(self._checkpoint.document())
        if (last := self._checkpoint.position) and "stamps" not in document:  # of a development version
            self._checkpoint.stamps = [Stamp(last, rows.transactions()[1], last)]

    def _stores(self, state: ServerState) -> bool:
        return self._store and self._trusted and "checkpoint" in state.writable

    def _save(self, rows: Rows) -> bool:
        """Store the checkpoint if it has changed. Returns False if another process has stored one first."""
        if not self._stores(rows.state):
            return True
        document = self._checkpoint.document()
        if _substance(document) == self._saved:
            return True
        values = {"version": uuid4(), "expected": self._version, "state": Jsonb(document)}
        stored = self._execute(rows, "checkpoint_write", values)
        if stored:
            self._version, self._saved = stored[0], _substance(document)
        return bool(stored)

    def _execute(self, rows: Rows, name: LiteralString, values: dict[str, Any]) -> tuple[Any, ...] | None:
        table = auxiliary_tables.name(self._definition.outbox.table, "checkpoint")
        query = statements.compose(name, table=rows.names.qualified(table.name))
        return rows.conn.execute(query, values).fetchone()

    def _standing(self, rows: Rows) -> Standing:
        checkpoint, state = self._checkpoint, rows.state
        missing = checkpoint.positions(Outcome.MISSING)
        if missing != self._missing[0] and not self._obstacle:
            self._missing = missing, rows.first_ids(missing)
        unavailable, remedy = self._obstacle or (UNKEPT if checkpoint.unkept_at else ("", ""))
        unarchived = checkpoint.relayed and "history" not in state.present
        return replace(
            checkpoint.standing(state.at),
            unavailable=unavailable,
            remedy=remedy,
            missing_ids=self._missing[1] if missing else (),
            by_batch_numbers=not self._definition.has_kafka or unarchived,
            stored=self._stores(state),
        )


def _substance(document: dict[str, Any]) -> dict[str, Any]:
    """Leave out what changes with time alone, so that an idle pipeline writes nothing."""
    marks = sorted({mark["position"] for mark in document["marks"]})
    return {
        **document,
        "marks": marks,
        "proven_at": document["proven_at"] is not None,
    }
