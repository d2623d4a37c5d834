"""Remove old rows from the outbox after verifying that they were delivered.

Two checks must pass. The slot's confirmed position must show that the connector has processed the row, and
the row's id must be found in a topic.

A partitioned outbox is pruned by dropping daily partitions. Otherwise rows are deleted in small batches, to
avoid a long transaction. VACUUM cannot reclaim deleted rows while an older snapshot exists.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

import psycopg
from psycopg import sql
from psycopg.rows import TupleRow, dict_row

from outbox_connectors.clients import table_locks
from outbox_connectors.connector.ownership import has_heartbeat_table
from outbox_connectors.definition import Definition
from outbox_pipeline import sql as statements
from outbox_pipeline.connect import heartbeat_check
from outbox_pipeline.errors import Refused
from outbox_pipeline.ids import own_topics, publisher
from outbox_pipeline.ids.comparison import missing_in_topics
from outbox_pipeline.ids.in_tables import PAGES
from outbox_pipeline.ids.publisher import Publisher
from outbox_pipeline.provision import dedup_table, preflight, tables
from outbox_pipeline.relay import relay_objects
from outbox_pipeline.relay.names import RelayNames, relay_names
from outbox_pipeline.servers import heartbeats, lsn, outbox_shape, shard_layout, slots
from outbox_pipeline.servers.outbox_shape import OutboxShape

Connection = psycopg.Connection[TupleRow]
Say = Callable[[str], None]

Pages = Mapping[str, str]  # the first and the last page of a range in a table
RELAYED_AT = sql.Identifier("relayed_at")
BATCH_ROWS = 5000
# While a snapshot older than this exists, nothing is deleted: VACUUM could not remove the dead rows.
OLD_SNAPSHOT_SECONDS = 60.0
# The time within which a working connector confirms the end of the WAL: Connect stores offsets, and then
# Debezium confirms them, every offset.flush.interval.ms, which is 60 s by default.
CONFIRM_SECONDS = 150.0


@dataclass(slots=True)
class PruneResult:
    """The rows and partitions that were removed, or that a dry run would remove.

    `unproven` counts old rows that were kept because their ids were not found in any topic.
    """

    rows: int = 0
    partitions: list[str] = field(default_factory=list)
    freed_bytes: int = 0  # disk space of dropped partitions
    reusable_bytes: int = 0  # space of deleted rows, which new rows can use after the next vacuum
    unproven: int = 0
    stopped: str = ""  # why pruning stopped early, if it did

    def document(self) -> dict[str, Any]:
        """Return the result as a JSON document."""
        return {
            "rows": self.rows,
            "partitions": self.partitions,
            "freed_bytes": self.freed_bytes,
            "reusable_bytes": self.reusable_bytes,
            "unproven": self.unproven,
            "stopped": self.stopped,
        }


def read_clock(conn: Connection) -> datetime:
    """Return the database's current time in UTC.

    UTC matters for two reasons. Partitions are UTC days. And in the session's time zone, subtracting a
    duration would be off by an hour across a change of daylight saving time.
    """
    row = conn.execute(statements.get("prune_read_clock")).fetchone()
    assert row is not None  # a SELECT without FROM
    now: datetime = row[0]
    return now.astimezone(UTC)


def prune(
    conn: Connection,
    definition: Definition,
    now: datetime,
    *,
    dry_run: bool = False,
    say: Say = lambda _: None,
) -> PruneResult:
    """Remove delivered rows that are older than the retention period `outbox.keep`.

    If a Debezium connector publishes the outbox, each row's delivery is verified first: the
    replication slot must have moved past the row, and the row's id must be found in Kafka. The check
    waits up to CONFIRM_SECONDS for the slot to advance.

    If the relay publishes the outbox, only the relay's history table is pruned. The history table
    needs no check, because all its rows have been published.

    `now` must come from `read_clock`, and `conn` must be in autocommit mode. Interrupted and concurrent
    runs are safe.

    Raises Unreachable if a server does not respond. Raises Refused in these cases:

    - An old snapshot would prevent vacuuming.
    - A foreign key refers to the outbox.
    - The slot is missing or does not advance.
    - None of the old rows is found in Kafka.
    """
    if not dry_run:
        dedup_table.prune(conn, definition.outbox, now, say)
    shape = outbox_shape.read(conn, definition.outbox)
    shape.require("outboxctl prune", "id", "occurred_at")
    before = now - definition.outbox.keep
    own = own_topics.for_proof(conn, definition, shape)
    run = _Run(conn, definition, relay_names(definition), shape, own, before, dry_run, say, PruneResult())
    live = relay_objects.read(conn, run.names)
    current = publisher.read_current(conn, definition)
    relayed = bool(definition.rabbitmq) or current is Publisher.RELAY or (current is None and live.settings)
    _preflight(run, history=live.history, relayed=relayed)
    if live.history and not run.done.stopped:
        _prune_history(run)
    if relayed:
        return run.done  # the rows in the outbox of a relay are not delivered yet
    if run.has_old(run.names.outbox, run.occurred_at):
        tables.refuse_referenced(conn, definition.outbox.table)
        _check_slots(run)
        _prune_outbox(run)
    return run.done


def _preflight(run: _Run, *, history: bool, relayed: bool) -> None:
    """Raise Refused if the privileges needed for pruning are missing in PostgreSQL or Kafka.

    Set `history` if the relay's history table exists. Set `relayed` if the relay is the publisher, in which
    case pruning does not need Kafka.
    """
    names = run.names
    wanted = dict.fromkeys((names.outbox, *([names.history] if history else [])), ("SELECT", "DELETE"))
    preflight.table_rights(run.conn, names.schema, wanted)
    if not relayed and run.has_old(names.outbox, run.occurred_at):
        preflight.event_topics(run.definition)


@dataclass(frozen=True, slots=True)
class _Run:
    conn: Connection
    definition: Definition
    names: RelayNames
    shape: OutboxShape
    own: own_topics.OwnTopics | None
    before: datetime
    dry_run: bool
    say: Say
    done: PruneResult

    @property
    def occurred_at(self) -> sql.Composable:
        """The SQL expression for the time of an event."""
        return self.shape.places()["occurred_at"]

    def has_old(self, table: str, moment: sql.Composable) -> bool:
        """Return whether a table has rows that are old enough to be removed.

        `moment` is the SQL expression for the row's timestamp, which is compared with `self.before`.
        """
        identifiers = {"table": self.names.qualified(table), "moment": moment}
        query = sql.SQL(statements.get("prune_has_old_rows")).format(**identifiers)
        row = self.conn.execute(query, {"before": self.before}).fetchone()
        return bool(row and row[0])

    def old(self, table: str, moment: sql.Composable) -> Iterator[tuple[set[bytes], datetime, Pages]]:
        """Scan a table in ranges of pages, and yield the rows that are old enough to be removed.

        Each item is (ids of the old rows, their oldest timestamp, page range). `moment` is the SQL expression
        for a row's timestamp; the row is old if that is earlier than `self.before`. The table must not be
        partitioned.
        """
        place = self.names.qualified(table)
        of = {"name": place.as_string(self.conn)}
        row = self.conn.execute(statements.get("ids_read_pages"), of).fetchone()
        query = self.shape.statement("prune_read_old_rows", table=place, moment=moment)
        for page in range(0, row[0] if row else 0, PAGES):
            pages = {"from_row": f"({page},0)", "to_row": f"({page + PAGES},0)"}
            ends = {**pages, "before": self.before}
            packed, oldest = self.conn.execute(query, ends, binary=True).fetchone() or (None, None)
            if packed:
                yield {packed[at : at + 16] for at in range(0, len(packed), 16)}, oldest, pages


# -- delivery check----------------------------------------------------------------------------------


def _check_slots(run: _Run) -> None:
    """Wait until every slot has confirmed the current end of the WAL.

    This shows that the connectors have processed all rows that are in the outbox now.
    """
    shard_layout.refuse_other(run.conn, run.definition)
    ends = {shard.postgres.slot: _ask_to_confirm(run, shard) for shard in run.definition.shards}
    for name, end in ends.items():
        _await_confirmed(run, name, end)


def _ask_to_confirm(run: _Run, shard: Definition) -> int:
    """Return the current end position of the WAL, and prompt the slot to advance past it.

    An idle slot advances only if there is something to read, so this writes a tick. The
    tick is not written if it could harm the connector. A dry run writes nothing and returns 0.

    Raises Refused if the slot is missing or lost.
    """
    name = shard.postgres.slot
    slot = slots.read(run.conn, name)
    if slot is None or slot.lost:
        raise Refused(
            f"slot {name} is {'missing' if slot is None else 'lost'}: some rows may not have been delivered",
            where=f"table {run.definition.outbox.table}",
            remedy="run outboxctl recover, then outboxctl prune again",
        )
    if run.dry_run:
        return 0
    values = {"slot": name}
    row = run.conn.execute(statements.get("prune_read_log_end"), values).fetchone()
    end = lsn.parse(row[0]) if row else 0
    if has_heartbeat_table(shard) and not heartbeat_check.why_not(shard):
        # The tick is written after `end`, so that even an idle slot advances past that position.
        heartbeats.write(run.conn, shard)
    return end


def _await_confirmed(run: _Run, name: str, end: int) -> None:
    deadline = time.monotonic() + CONFIRM_SECONDS
    while (confirmed := _confirmed(run.conn, {"slot": name})) < end:
        if time.monotonic() > deadline:
            raise Refused(
                f"slot {name} is confirmed up to {lsn.text(confirmed)}, not yet to {lsn.text(end)}",
                where=f"table {run.definition.outbox.table}",
                remedy="see outboxctl status, and prune when the connector has caught up",
            )
        time.sleep(0.1)


def _confirmed(conn: Connection, values: dict[str, str]) -> int:
    row = conn.execute(statements.get("prune_read_log_end"), values).fetchone()
    return lsn.parse(row[1]) if row and row[1] else 0


# -- removal -----------------------------------------------------------------------------------------


def _prune_history(run: _Run) -> None:
    """Delete old rows from the relay's history table.

    No delivery check is needed, because the table contains only published rows.
    """
    for name, _, _ in _partitions(run, run.names.history):
        if run.has_old(name, RELAYED_AT):
            for ids, _, pages in run.old(name, RELAYED_AT):
                _delete(run, name, ids, pages)


def _prune_outbox(run: _Run) -> None:
    for name, end, size in _partitions(run, run.names.outbox):
        if run.done.stopped:
            break
        if end is not None and end <= run.before:
            _drop(run, name, size)
        elif end is None:  # a plain table or the default partition
            for ids, oldest, pages in run.old(name, run.occurred_at):
                unproven = missing_in_topics(run.definition, run.shape, ids, oldest, run.own)
                run.done.unproven += len(unproven)
                _delete(run, name, ids - unproven, pages)
    done = run.done
    if done.unproven and not done.rows and not done.partitions and not done.stopped:
        raise Refused(
            f"{done.unproven:,} rows are older than {run.definition.outbox.keep.days} days "
            "and no topic has them",
            where=f"table {run.definition.outbox.table}",
            remedy="run outboxctl audit: they were not delivered, or the topics keep records for a shorter "
            "time than outbox.keep",
        )


def _partitions(run: _Run, table: str) -> Sequence[tuple[str, datetime | None, int]]:
    """Return (name, upper bound, size in bytes) for each partition of a table.

    For an unpartitioned table, the only entry is (table, None, 0).
    """
    place = {"table": run.names.qualified(table).as_string(run.conn)}
    with run.conn.cursor(row_factory=dict_row) as cursor:
        found = cursor.execute(statements.get("prune_read_partitions"), place).fetchall()
    return [(row["name"], row["behind"], row["bytes"]) for row in found] or [(table, None, 0)]


def _drop(run: _Run, name: str, size: int) -> None:
    """Drop a partition if all of its rows are in the topics and no row was added during the check."""
    table = {"partition": run.names.qualified(name)}
    count = _count(run.conn, table)
    for ids, oldest, _ in run.old(name, run.occurred_at):
        unproven = missing_in_topics(run.definition, run.shape, ids, oldest, run.own)
        if unproven:
            run.done.unproven += len(unproven)
            run.say(f"{name} is kept: {len(unproven):,} of its rows are not in any topic")
            return

    def drop() -> bool:
        run.conn.execute(sql.SQL(statements.get("prune_lock_partition")).format(**table))
        if _count(run.conn, table) != count:
            return False
        run.conn.execute(sql.SQL(statements.get("prune_drop_partition")).format(**table))
        return True

    try:
        if not run.dry_run and not table_locks.run(run.conn, [run.names.qualified(run.names.outbox)], drop):
            run.say(f"{name} is kept: a row has just been added")
            return
    except table_locks.TableBusy as error:
        run.done.stopped = f"{name} is in use by another session: {error.problem}"
        run.say(f"stopped: {run.done.stopped}")
        return
    run.done.partitions.append(name)
    run.done.rows += count
    run.done.freed_bytes += size


def _count(conn: Connection, table: dict[str, sql.Identifier]) -> int:
    row = conn.execute(sql.SQL(statements.get("prune_count")).format(**table)).fetchone()
    return int(row[0]) if row else 0


def _delete(run: _Run, name: str, proven: set[bytes], pages: Pages) -> None:
    delete = run.shape.statement("prune_delete", table=run.names.qualified(name))
    ids = outbox_shape.values(run.conn, run.shape, sorted(proven), pages)
    for at in range(0, len(ids), BATCH_ROWS):
        part = ids[at : at + BATCH_ROWS]
        if run.dry_run:
            run.done.rows += len(part)
            continue
        if not run.done.stopped:
            _check_snapshots(run)
        if run.done.stopped:
            return
        rows, size = run.conn.execute(delete, {"ids": part}).fetchone() or (0, 0)
        run.done.rows += rows
        run.done.reusable_bytes += size
        run.say(f"{run.done.rows:,} rows deleted")


def _check_snapshots(run: _Run) -> None:
    """Stop pruning if a long-lived snapshot would prevent VACUUM from reclaiming the deleted rows.

    Raises Refused if this run has not removed anything yet. Otherwise it stores the reason for stopping in
    the run's result, `run.done.stopped`.
    """
    age, who = run.conn.execute(statements.get("prune_read_oldest_snapshot")).fetchone() or (0.0, "")
    if age < OLD_SNAPSHOT_SECONDS:
        return
    problem = f"{who} has held a snapshot for {age:.0f} s, so VACUUM could not reclaim deleted rows"
    if run.done.rows or run.done.partitions:
        run.done.stopped = problem
        run.say(f"stopped: {problem}")
        return
    raise Refused(problem, remedy="wait for that session or end it, then run outboxctl prune again")
