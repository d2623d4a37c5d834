"""The reconciliation's queries: the rows of the outbox and of the relay's history, and the server's state.

Each row has a *number*. This is its position if a sequence generates positions, and otherwise its physical
location, which is valid only within one snapshot. A row's *rank* determines which of two rows is later. The
rank is the position if the sequence is in order, and otherwise the row's time.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from copy import copy
from dataclasses import dataclass, field, replace
from datetime import datetime
from decimal import Decimal
from itertools import chain, islice
from typing import Any, Final, LiteralString

from psycopg import sql
from psycopg.pq import TransactionStatus
from psycopg.rows import dict_row

from outbox_connectors.definition import CaptureShard, Definition
from outbox_pipeline import sql as statements
from outbox_pipeline.reconciliation.checkpoint import MAX_BIGINT
from outbox_pipeline.reconciliation.expiry import RowKeyAndTime
from outbox_pipeline.reconciliation.pairing import Matches
from outbox_pipeline.reconciliation.position_set import PositionSet
from outbox_pipeline.reconciliation.status import OutboxRow
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.postgres import (
    auxiliary_tables,
    catalog,
    delete_trigger,
    outbox_shape,
    shard_layout,
)
from outbox_pipeline.servers.postgres.outbox_shape import IdKind, OutboxShape
from outbox_pipeline.servers.postgres.snapshots import ExportedSnapshot
from outbox_pipeline.servers.state.publisher import Publisher, PublisherEvidence
from outbox_pipeline.servers.state.relay_names import relay_names

BATCH_ROWS: Final = 5000
FIRST_IDS: Final = 10  # how many missing events a status names
# Key columns whose text in PostgreSQL is also the text in the record.
_KEY_TYPES: Final = ("text", "character varying", "uuid", "smallint", "integer", "bigint")
_TIME_TYPES: Final = ("timestamp with time zone", "timestamp without time zone")
# The bytes of a record's value, by the type of the payload column.
_CONTENT: Final[Mapping[str, LiteralString]] = {
    "bytea": "{payload}",
    **dict.fromkeys(("jsonb", "json", "text", "character varying"), "convert_to({payload}::text, 'UTF8')"),
}


@dataclass(frozen=True, slots=True)
class ServerState:
    """The server's state at the start of a round, mostly from the statement `reconcile_read_state`."""

    at: float
    server: str  # the server's start time, which changes with every restart
    role: str
    database: str
    standby: bool
    slots: Mapping[str, catalog.Slot]
    changed_by: int | None  # the process that holds the pipeline's lock
    present: Sequence[str]  # the suffixes of the tables that exist; "" is the outbox
    readable: Sequence[str]
    writable: Sequence[str]
    leaves: Sequence[int]  # the oids of the tables and partitions that hold rows, the history's included
    ids_indexed: bool
    inserted: int  # from the outbox's statistics, including rollbacks, minus deleted dead letters
    sequence: str | None  # None unless a sequence numbers the rows in the order of their INSERTs
    cached_sequence: str | None  # a sequence that would qualify if its CACHE were 1
    always: bool  # writers cannot choose the position
    last: int | None  # the sequence's value; None without the privilege, and on a standby
    numbering: Sequence[int]  # the outbox's oid, and the files of the table and of its sequence
    trigger: delete_trigger.DeleteTrigger | None

    @property
    def rows_kept(self) -> bool:
        """Whether the delete trigger is enabled, so that outbox rows cannot be deleted."""
        return self.trigger is not None and self.trigger.enabled


@dataclass(frozen=True, slots=True)
class RowGroup:
    """Rows that one publisher sends to one topic."""

    topic: str
    shard: int  # from 0
    archived: bool
    numbers: PositionSet
    count: int  # more than the numbers if rows share a position
    earliest: float | None  # the time of the oldest row


@dataclass(frozen=True, slots=True)
class OldRows:
    """Selects the rows of the given tables that are older than `before`. History rows use `relayed_at`."""

    before: datetime
    outbox_tables: Sequence[str]  # names in the outbox's schema
    history_tables: Sequence[str] = ()
    ignored: PositionSet = field(default_factory=PositionSet)  # positions whose records are not looked for


def read_state(conn: Connection, definition: Definition, shape: OutboxShape) -> ServerState:
    """Read the server's state with three catalog queries."""
    outbox = definition.outbox.table
    suffixes = ("history", "publisher", "relay", "dead_letter", "checkpoint", "write_off")
    names = [outbox, *(auxiliary_tables.name(outbox, suffix) for suffix in suffixes)]
    values = {
        "schema": outbox.schema,
        "suffixes": ["", *suffixes],
        "names": [name.name for name in names],
        "id": shape.columns.get("id", ""),
        "position": shape.columns.get("position", ""),
        "key": f"outbox-pipeline {definition.pipeline}",
    }

    # No lock is taken here. The slots are read before `changed_by`: a command that has moved a slot then
    # still holds the pipeline's lock, or has published its rows.
    slots = catalog.read_slots(conn)
    with conn.cursor(row_factory=dict_row) as cursor:
        state_row = cursor.execute(statements.get("reconcile_read_state"), values).fetchone()
    assert state_row is not None  # a SELECT of aggregates
    return ServerState(**state_row, slots=slots, trigger=delete_trigger.read(conn, outbox))


def own_slots(state: ServerState, definition: Definition) -> dict[CaptureShard, int]:
    """Return each shard's confirmed LSN, or MAX_BIGINT if the shard's slot is lost. Pure."""
    passed = {}
    for slot in state.slots.values():
        if slot.database != state.database:
            continue
        if shard := CaptureShard.named(slot.name, definition.postgres.slot):
            passed[shard] = MAX_BIGINT if slot.lost else (slot.confirmed_lsn or 0)
    return passed


def confirmed(slots: Mapping[CaptureShard, int], count: int) -> list[int]:
    """Return the confirmed LSN of each of `count` shards, given the result of `own_slots`. Pure.

    If any slot was created for a different number of shards, every shard gets the lowest LSN. Otherwise, a
    shard without a slot gets MAX_BIGINT, so the comparison does not wait for its rows.
    """
    if any(shard.count != count for shard in slots):
        return [min(slots.values())] * count  # any of them may be the one that sends a row
    return [slots.get(CaptureShard(index + 1, count), MAX_BIGINT) for index in range(count)]


class Rows:
    """The rows to compare, selected by `condition` from the outbox and its history table.

    With a `snapshot`, methods read from it and may raise TableRewritten. No lock is held between calls.
    """

    def __init__(
        self,
        conn: Connection,
        definition: Definition,
        shape: OutboxShape,
        state: ServerState,
        condition: sql.Composable | None = None,
        *,
        renumbered: bool = False,
        snapshot: ExportedSnapshot | None = None,
    ) -> None:
        self.snapshot = snapshot
        self.conn, self.shape, self.state, self._definition = conn, shape, state, definition
        self.names = names = relay_names(definition)
        self._outbox = names.qualified(names.outbox)

        number = shape.places()["position"]
        if state.sequence is None:
            leaves = sql.Literal("{" + ",".join(map(str, state.leaves)) + "}")
            number = statements.compose("reconcile_physical_number", leaves=leaves)
        self.number = number
        self._condition = condition or sql.SQL("true")

        payload = shape.live.get(shape.columns.get("payload", ""))
        compared = shape.id_kind is IdKind.NUMBER and self.compares_keys
        content = sql.SQL(_CONTENT.get(payload.base_type if payload and compared else "", "NULL::bytea"))

        rank: sql.Composable = sql.NULL if renumbered else shape.places()["position"]
        if state.sequence is None and self.has_times:
            rank = shape.statement("reconcile_rank_by_time")
        self.has_ranks = self.has_times or ("position" in shape.columns and not renumbered)

        self._columns = {"number": number, "rank": rank, "content": content.format(**shape.places())}
        self._select([names.outbox], [names.history] if "history" in state.present else [], None)

    def _select(self, outbox: Sequence[str], history: Sequence[str], before: datetime | None) -> None:
        """Compose the queries for the rows of these tables: one for scans, and one for lookups by id."""
        tables = [(name, self.shape.places()["occurred_at"], "NULL::timestamptz") for name in outbox]
        tables += [(name, sql.SQL("relayed_at"), "relayed_at") for name in history]

        def union(form: LiteralString) -> sql.Composed:
            selects = []
            for name, moment, relayed_at in tables:
                is_old = sql.SQL("{} < {}").format(moment, before) if before else sql.SQL("true")
                places = {
                    "table": self.names.qualified(name),
                    "relayed_at": sql.SQL(relayed_at),
                    "condition": sql.SQL(form).format(self._condition, is_old),
                }
                selects.append(self.shape.statement("reconcile_rows", **places, **self._columns))
            return sql.SQL(" UNION ALL ").join(selects)

        self._rows = union("{} AND {}")
        # IS TRUE hides the condition from the planner. If its statistics say that the table is empty, it
        # might otherwise scan the index on the position or the time once for each id.
        self._rows_by_id = union("({} AND {}) IS TRUE") if self.state.ids_indexed else self._rows

    def only(self, old: OldRows) -> Rows:
        """Return the subset of these rows that `old` selects. The rows keep their numbers."""
        selected = copy(self)
        selected._select(old.outbox_tables, old.history_tables, old.before)
        return selected

    def repeats_an_id_of(self, some: Rows) -> bool:
        """Return whether any id in `some` is duplicated in these rows. Performs one lookup per row."""
        return bool(self._fetch_one("reconcile_read_repeated_id", {}, some=some._rows)[0])

    def detect_renumbering(self, *, share_positions: bool) -> Rows:
        """Return these rows, renumbered by physical location if the sequence was reset.

        A reset is assumed if two rows have the same position (`share_positions`), or if a row's position is
        beyond the sequence's current value. Otherwise `self` is returned.
        """
        readable = self.state.sequence is not None and self.state.last is not None
        if not (share_positions or (readable and self.is_ahead_of_sequence())):
            return self
        state = replace(self.state, sequence=None)
        return Rows(
            self.conn,
            self._definition,
            self.shape,
            state,
            self._condition,
            renumbered=True,
            snapshot=self.snapshot,
        )

    def refresh(self) -> None:
        """Read the server's state again."""
        with self._reading():
            self.state = read_state(self.conn, self._definition, self.shape)

    @property
    def has_times(self) -> bool:
        return self.shape.type_of("occurred_at") in _TIME_TYPES

    @property
    def compares_keys(self) -> bool:
        """Whether a row's key can be compared as text with its record's key."""
        plain = self.shape.type_of("aggregate_id") in _KEY_TYPES
        return plain and self.conn.info.parameter_status("server_encoding") != "SQL_ASCII"

    @property
    def _template(self) -> str:
        """The template used to group rows: `kafka.topic`, or the aggregate type for other destinations."""
        return self._definition.kafka.topic if self._definition.has_kafka else "{aggregate_type}"

    def is_relayed(self) -> bool:
        """Return whether the outbox's rows are left to the relay."""
        evidence = PublisherEvidence(
            has_slot=bool(own_slots(self.state, self._definition)),
            has_kafka=self._definition.has_kafka,
            relay_set_up="relay" in self.state.present,
        )
        if evidence.current is None and "publisher" in self.state.readable:
            table = self.names.qualified(self.names.publisher)
            if rows := self._fetch_all("publisher_read", {}, publisher=table):
                evidence = replace(evidence, stored=Publisher(rows[0][0]))
        return evidence.rows_wait_for_relay

    def read_last_position(self) -> int:
        """Read the present value of the sequence that numbers the rows."""
        return int(self._fetch_one("reconcile_read_sequence", {"sequence": self.state.sequence})[0])

    def read_writers(self) -> list[str]:
        """Read the virtual ids of the open transactions that may have written to the outbox."""
        table = {"table": self._outbox.as_string(self.conn)}
        return [row[0] for row in self.conn.execute(statements.get("relay_read_writers"), table)]

    def read_log_end(self) -> int:
        """Return a WAL position that a slot reaches only after the commit of every visible row.

        Without a slot, no WAL function is called, because Aurora may reject them. Any future slot begins
        after those commits, so the lowest valid position will do.
        """
        if not (own_slots(self.state, self._definition) or self._fetch_one("reconcile_has_slot", {})[0]):
            return 1
        return int(self._fetch_one("reconcile_read_log_end", {})[0])

    def read_unchanged_in(self, conn: Connection) -> Rows:
        """Return the rows that have not changed since this snapshot, bound to the session `conn`."""
        values = {"leaves": list(self.state.leaves)}
        snapshot = self._fetch_one("reconcile_read_snapshot", values)
        following, open_transactions, files = map(sql.Literal, snapshot)
        unchanged = statements.compose(
            "reconcile_unchanged", following=following, open=open_transactions, files=files
        )
        return Rows(conn, self._definition, self.shape, self.state, unchanged)

    def among(self, numbers: PositionSet) -> sql.Composable:
        """Return a SQL condition that selects these rows in the outbox, its history or a partition."""
        ranges = sql.Literal(numbers.multirange())
        return statements.compose(
            "reconcile_among", number=self.number, only=ranges, condition=self._condition
        )

    def read_first_after(self, number: int) -> int | None:
        """Return the lowest row number above `number`, or None if there is none."""
        next_number: int | None = self._fetch_one("reconcile_read_next", {"after": number})[0]
        return next_number

    def read_fingerprint(self, number: int) -> str | None:
        """Return a digest of the row's identifying columns, or None if the row does not exist."""
        values = {"number": number, "only_id": self.shape.id_kind is IdKind.UUID}
        digest: str | None = self._fetch_one("reconcile_read_fingerprint", values)[0]
        return digest

    def read_last_number(self) -> int:
        """Return the highest row number beyond the sequence's current value, or 1 if there is none."""
        ahead = self.read_groups(self.read_last_position() + 1, MAX_BIGINT)
        return max((group.numbers.last for group in ahead), default=1)

    def is_ahead_of_sequence(self) -> bool:
        """Return whether any row's position is beyond the sequence's current value. Queries the table."""
        beyond = self.read_first_after(self.read_last_position())
        # The sequence is read again, because a writer may have taken that position in the meantime.
        return beyond is not None and beyond > self.read_last_position()

    def read_dead_letters(self) -> PositionSet:
        """Read the positions of the dead letters.

        The result is empty if their table cannot be read, or if no sequence numbers the rows.
        """
        if "dead_letter" not in self.state.readable or self.state.sequence is None:
            return PositionSet()
        table = self.names.qualified(self.names.dead_letter)
        return PositionSet.of(self._fetch_one("reconcile_read_dead_letters", {}, dead_letter=table)[0] or ())

    def read_groups(
        self,
        first: int,
        last: int,
        *,
        only: PositionSet | None = None,
        before: float | None = None,
        as_of: float = 0.0,
    ) -> Iterator[RowGroup]:
        """Yield the rows with numbers from `first` to `last`, in groups of bounded size.

        If `before` is given, only older rows are selected. A history row's age is measured from its
        publication. A group's `archived` flag shows whether its rows were in the history at the time `as_of`.
        """
        values = {
            "first": first,
            "last": last,
            "only": None if only is None else only.multirange(),
            "before": before,
            "as_of": as_of,
        }
        shard_of_row = shard_layout.index_of("coalesce(key, '')", self._definition.postgres.shards)
        with self._reading(), self.conn.cursor(binary=True) as cursor:
            query = self._statement("reconcile_read_groups", shard=sql.SQL(shard_of_row.replace("%", "%%")))
            for kind, shard, archived, numbers, earliest in cursor.stream(query, values):
                positions = PositionSet.of(numbers)
                yield RowGroup(self._topic(kind), shard, archived, positions, len(numbers), earliest)

    def read_by_topic(self, first: int, last: int, only: PositionSet | None = None) -> dict[str, PositionSet]:
        numbers_by_topic: defaultdict[str, PositionSet] = defaultdict(PositionSet)
        for group in self.read_groups(first, last, only=only):
            numbers_by_topic[group.topic] |= group.numbers
        return numbers_by_topic

    def read_existing(self, numbers: PositionSet) -> PositionSet:
        """Return the subset of `numbers` for which a row exists."""
        if not numbers:
            return numbers
        return PositionSet.union(self.read_by_topic(numbers.first, numbers.last, numbers).values())

    def read_in_outbox(self, numbers: PositionSet) -> PositionSet:
        """Return the subset of `numbers` for which a row exists in the outbox. The history is not read."""
        outbox = copy(self)
        outbox._select([self.names.outbox], [], None)
        return outbox.read_existing(numbers)

    def read_keys_and_times(self, numbers: PositionSet, *, keyed: bool) -> Iterator[RowKeyAndTime]:
        """Yield each row's number and time, plus its key if `keyed` and `compares_keys` are both true."""
        if not numbers:
            return
        values = _among(numbers) | {"keyed": keyed and self.compares_keys}
        with self._reading(), self.conn.cursor(binary=True) as cursor:
            for columns in cursor.stream(self._statement("reconcile_read_keys_and_times"), values):
                yield from map(RowKeyAndTime, *columns)

    def read_written_off(self, numbers: PositionSet) -> dict[str, PositionSet]:
        """Return the rows among `numbers` that are written off, grouped by the text "reason (role)"."""
        by_reason: defaultdict[str, PositionSet] = defaultdict(PositionSet)
        if numbers and "write_off" in self.state.readable:
            query = self._statement("write_off_read", write_off=self._write_off_table)
            with self._reading(), self.conn.cursor(binary=True) as cursor:
                for reason, chunk in cursor.stream(query, _among(numbers)):
                    by_reason[reason] |= PositionSet.of(chunk)
        return by_reason

    def write_off(self, numbers: PositionSet, reason: str) -> None:
        """Write off these rows with one INSERT, which commits immediately in autocommit mode.

        A row that was already written off keeps its original reason.
        """
        query = self._statement("write_off_add", write_off=self._write_off_table)
        self.conn.execute(query, _among(numbers) | {"reason": reason}, prepare=False)

    @property
    def _write_off_table(self) -> sql.Identifier:
        return self.names.qualified(auxiliary_tables.name(self._definition.outbox.table, "write_off").name)

    def read_latest_others(self, rows: Sequence[OutboxRow]) -> dict[tuple[str, str | None], Decimal]:
        """For each topic and key in `rows`, return the highest rank among the rows not in `rows`."""
        values = {"ids": [str(row.id) for row in rows], "keys": list({row.key for row in rows})}
        answer = self._fetch_all("reconcile_read_latest_others", values)
        return {(self._topic(kind), key): rank for kind, key, rank in answer}

    def read_newest_of_keys(self, ids: Sequence[object]) -> list[OutboxRow]:
        """Return the newest row of each aggregate to which these event ids belong."""
        return self._to_outbox_rows(
            self._fetch_all("reconcile_read_newest_of_keys", {"ids": list(map(str, ids))})
        )

    def read_ranks(self, ids: Sequence[bytes]) -> dict[int, Decimal]:
        """Return the ranks of the rows with these ids, keyed by the id's index in `ids`."""
        return dict(self._fetch_all("reconcile_read_ranks", {"ids": self.id_array(ids)}))

    def match(
        self,
        topic: str,
        ids: Sequence[bytes],
        keys: Sequence[bytes],
        digests: Sequence[bytes],
        span: tuple[int, int],
        former_template: str = "",
    ) -> Matches:
        """Find the rows that match a topic's records, within the inclusive range of numbers in `span`.

        `ids` are valid values of the id column, as UTF-8. `keys` and `digests` (SHA-256 of the payloads) are
        compared unless they are empty. If `former_template` is given, it replaces `kafka.topic` for routing.
        """
        values = {
            "ids": self.id_array(ids),
            "keys": ",".join(map(bytes.hex, keys)) + "," if keys else None,
            "digests": ",".join(map(bytes.hex, digests)) if digests else None,
            "template": former_template or self._template,
            "topic": topic,
            "first": span[0],
            "last": span[1],
        }

        # OFFSET 0 forces one lookup for each id. Without an index, each of those would scan the table.
        if self.state.ids_indexed:
            columns = self._fetch_one("reconcile_match", values, fence=sql.SQL("OFFSET 0"))
        else:
            # The setting forbids nested loops. In a caller's transaction, it lasts until that one ends.
            with self._reading(), self.conn.transaction():
                self.conn.execute(statements.get("reconcile_set_hash_join"))
                columns = self._fetch_one("reconcile_match", values, fence=sql.SQL(""))
        return Matches(*(column or [] for column in columns))

    def id_array(self, ids: Sequence[bytes]) -> str | list[str]:
        """Return ids from records as an array parameter: a list for text ids, otherwise an array literal."""
        if self.shape.id_kind is not IdKind.TEXT:
            return "{" + b",".join(ids).decode() + "}"

        encoding = self.conn.info.encoding  # an id that the database cannot encode matches no row
        texts = (event_id.decode(errors="replace").replace("\0", "?") for event_id in ids)
        return [text.encode(encoding, "replace").decode(encoding) for text in texts]

    def read_compacted(
        self,
        topic: str,
        numbers: PositionSet,
        unfound: PositionSet,
        later: tuple[int, int],
        tombstones_ms: int | None,
    ) -> tuple[PositionSet, PositionSet]:
        """Return two sets of rows among `numbers` whose records compaction may have removed.

        The first set holds the rows that are superseded by a later row with the same key. The later row must
        be in the range `later` and not in `unfound`.

        The second set holds the tombstones in `numbers` that are older than `tombstones_ms`, which Kafka may
        have removed. It also holds earlier rows with the same keys. Rows in the first set are excluded. If
        `tombstones_ms` is None, the second set is empty.
        """
        values = {
            "template": self._template,
            "topic": topic,
            "only": numbers.multirange(),
            "first": numbers.first,
            "last": numbers.last,
            "unfound": unfound.multirange(),
            "later_first": later[0],
            "later_last": later[1],
            "tombstones_ms": tombstones_ms if "payload" in self.shape.columns else None,
        }
        superseded, deleted = self._fetch_one("reconcile_read_compacted", values)
        return PositionSet.of(superseded or ()), PositionSet.of(deleted or ())

    def read_numbers_of(self, ids: Sequence[object]) -> PositionSet:
        return PositionSet.of(
            self._fetch_one("reconcile_read_numbers", {"ids": list(map(str, ids))})[0] or ()
        )

    def read_batches(self, numbers: PositionSet) -> Iterator[list[OutboxRow]]:
        """Yield the rows that still exist, in batches and in the order in which they were written."""
        if self.state.sequence is not None:
            for part in numbers.parts(BATCH_ROWS):
                if rows := self._fetch_all("reconcile_read_rows", _among(part)):
                    yield self._to_outbox_rows(rows)
        elif numbers:  # physical order is not the order of writing, so all rows are sorted at once
            with self.conn.cursor(f"rows_{id(numbers)}", withhold=True) as cursor:
                with self._reading():
                    cursor.execute(self._statement("reconcile_read_rows"), _among(numbers))
                while rows := cursor.fetchmany(BATCH_ROWS):
                    yield self._to_outbox_rows(rows)

    def read_first_ids(self, numbers: PositionSet) -> tuple[str, ...]:
        """Return the ids of the first FIRST_IDS rows in `numbers`."""
        lowest = PositionSet.of(islice(numbers, FIRST_IDS))
        return tuple(str(row.id) for row in chain.from_iterable(self.read_batches(lowest)))

    def _to_outbox_rows(self, rows: Sequence[tuple[Any, ...]]) -> list[OutboxRow]:
        return [
            OutboxRow(event_id, position, self._topic(kind), key) for event_id, position, kind, key in rows
        ]

    def _topic(self, aggregate_type: str | None) -> str:
        return self._template.replace("{aggregate_type}", aggregate_type or "")

    def _statement(self, name: LiteralString, **placeholders: sql.Composable) -> sql.Composed:
        id_type = sql.SQL(self.shape.id_kind.value)
        rows = {"rows": self._rows, "rows_by_id": self._rows_by_id}
        return statements.compose(name, id_type=id_type, **rows, **placeholders)

    def _reading(self) -> AbstractContextManager[None]:
        """Return a context manager that runs queries in the snapshot, if any. It can be nested."""
        if self.snapshot is None or self.conn.info.transaction_status is TransactionStatus.INTRANS:
            return nullcontext()
        return self.snapshot.reading(self.conn)

    def _fetch_all(
        self, name: LiteralString, values: Mapping[str, Any], **placeholders: sql.Composable
    ) -> list[tuple[Any, ...]]:
        with self._reading():
            return self.conn.execute(self._statement(name, **placeholders), values, prepare=False).fetchall()

    def _fetch_one(
        self, name: LiteralString, values: Mapping[str, Any], **placeholders: sql.Composable
    ) -> tuple[Any, ...]:
        # A generic plan would not know how few rows the range holds.
        query = self._statement(name, **placeholders)
        with self._reading():
            row = self.conn.execute(query, values, prepare=False, binary=True).fetchone()
        assert row is not None  # each of these statements returns one row
        return row


def _among(numbers: PositionSet) -> dict[str, Any]:
    return {"first": numbers.first, "last": numbers.last, "only": numbers.multirange()}


def open_session(conn: Connection, definition: Definition, statement_seconds: float) -> OutboxShape:
    """Prepare a new session for these queries, and read the outbox's columns. psycopg errors propagate.

    `statement_seconds` is the statement timeout, or 0 for none. Commits do not wait for a standby, and
    row-level security makes a query fail instead of hiding rows.
    """
    conn.execute(statements.get("reconcile_set_session"), {"milliseconds": f"{statement_seconds * 1000:.0f}"})
    return outbox_shape.read(conn, definition.outbox)


def unreadable(state: ServerState, definition: Definition) -> str:
    """Return the name of the outbox or history table if this role cannot read it, or else "". Pure.

    A table is also treated as unreadable if row-level security applies to this role.
    """
    outbox = definition.outbox.table
    tables = {"": outbox, "history": auxiliary_tables.name(outbox, "history")}
    for suffix, name in tables.items():
        if suffix in state.present and suffix not in state.readable:
            return str(name)
    return ""


def find_in_outbox(
    conn: Connection, definition: Definition, batches: Iterable[list[OutboxRow]]
) -> Iterator[OutboxRow]:
    """Yield the rows whose ids are still in the outbox table. The relay's history is not read."""
    query = outbox_shape.read(conn, definition.outbox).statement("ids_find")
    for rows in batches:
        present = {event_id for (event_id,) in conn.execute(query, {"ids": [row.id for row in rows]})}
        yield from (row for row in rows if row.id in present)
