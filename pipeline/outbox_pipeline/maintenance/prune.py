"""Remove old rows from the outbox after verifying that they were delivered.

A row can be removed if its record is found in Kafka, it is superseded in a compacted topic, or it was written
off.

Records can expire from Kafka after the checkpoint has recorded their delivery. The corresponding rows are
still removed from the relay's history, because the broker acknowledged those records. They are removed from
the outbox itself only if `outbox.prune_expired` is set.

A partitioned outbox is pruned by dropping daily partitions. Otherwise rows are deleted in small batches, to
avoid a long transaction. VACUUM cannot reclaim deleted rows while an older snapshot exists.

Old rows are located by partition or through an index, and compared with the Kafka records from the same
period.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, LiteralString

from psycopg import errors, sql

from outbox_connectors.definition import Partitioning
from outbox_connectors.errors import Refused
from outbox_connectors.shared.postgres import table_locks
from outbox_connectors.shared.text.formatting import RunningTotal
from outbox_connectors.shared.text.shell import outboxctl, sentence
from outbox_pipeline import sql as statements
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.provision import auxiliary, preflight, tables
from outbox_pipeline.reconciliation import OldRows, Reconciler, compare, delivery
from outbox_pipeline.reconciliation.position_set import PositionSet
from outbox_pipeline.reconciliation.rows import Rows
from outbox_pipeline.reconciliation.status import ONCE_DELIVERED, UNRESOLVED
from outbox_pipeline.relay import relay_objects
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.postgres import (
    catalog,
    delete_trigger,
    live_table,
    outbox_shape,
    shard_layout,
    snapshots,
)
from outbox_pipeline.servers.postgres.outbox_shape import EVERY_ROW, OutboxShape
from outbox_pipeline.servers.state import publisher
from outbox_pipeline.servers.state.relay_names import RelayNames, relay_names

Pages = Mapping[str, str]  # the first and the last page of a range in a table
RELAYED_AT = sql.Identifier("relayed_at")
BATCH_PAGES = 128  # of 8 kB: a few thousand rows
BATCH_PARTITIONS = 20  # empty partitions that are dropped under one lock of the outbox
OLD_SNAPSHOT_SECONDS = 60.0  # an older snapshot causes a warning
SETTLE_SECONDS = 2.0  # old rows are not in flight on a working pipeline, so a longer wait gains nothing
EXPIRED_REMEDY: Final = sentence(
    "to delete such rows, set outbox.prune_expired: true; {} lists the topics in which records can expire "
    "before their rows are pruned (retention.ms, retention.bytes)",
    outboxctl("doctor"),
)


@dataclass(slots=True)
class PruneResult:
    """The rows and partitions that were removed, or that a dry run would remove.

    `unverified` counts the old rows that were kept because their records were not found. `expired` counts the
    unverified rows that were delivered according to the checkpoint.
    """

    rows: int = 0
    partitions: list[str] = field(default_factory=list)
    freed_bytes: int = 0  # disk space of dropped partitions
    reusable_bytes: int = 0  # space of deleted rows, which new rows can use after the next vacuum
    unverified: int = 0
    expired: int = 0
    stopped: str = ""  # why pruning stopped early, if it did

    def document(self) -> dict[str, Any]:
        return asdict(self)


def read_clock(conn: Connection) -> datetime:
    """Return the database's current time in UTC.

    Partitions are UTC days. In the session's time zone, subtracting a duration would be off by an hour across
    a change of daylight saving time.
    """
    now: datetime = next(iter(conn.execute(statements.get("prune_read_clock"))))[0]
    return now.astimezone(UTC)


def prune(pipeline: Pipeline, now: datetime, *, dry_run: bool = False) -> PruneResult:
    """Remove delivered rows that are older than the retention period `outbox.retention`.

    The relay's history is pruned too. While the relay is the publisher, no row is removed from the outbox
    itself. Only its old daily partitions are dropped, if they are empty.

    `now` must come from `read_clock`, and `conn` must be in autocommit mode. Interrupted and concurrent
    runs are safe.

    Raises Unreachable if a server does not respond. Raises Refused in these cases:

    - A foreign key refers to the outbox.
    - None of the old rows is known to be delivered.
    """
    conn, definition = pipeline.conn, pipeline.definition
    if not dry_run:
        auxiliary.prune_dedup(pipeline, now)
    shape = outbox_shape.read(conn, definition.outbox)
    before = now - definition.outbox.retention
    run = _Run(pipeline, relay_names(definition), shape, before, dry_run, PruneResult())
    live = relay_objects.read(conn, run.names)
    relayed = publisher.read_evidence(conn, definition).rows_wait_for_relay
    # The age of a history row is measured from the time it was published.
    shape.require(str(outboxctl("prune")), *(("id",) if relayed else ("id", "occurred_at")))
    history = [run.names.history] if live.history else []
    wanted = dict.fromkeys((run.names.outbox, *history), ("SELECT", "DELETE"))
    preflight.check_table_rights(conn, run.names.schema, wanted)

    old_tables = _find_old_tables(run, run.names.history) if live.history else []
    if not relayed and (of_outbox := _find_old_tables(run, run.names.outbox)):
        tables.refuse_referenced(conn, definition.outbox.table)
        shard_layout.refuse_other(conn, definition)
        old_tables += of_outbox

    # Use a separate result for the partitions, so that stopping early on one task does not stop the other.
    emptied = PruneResult()
    if relayed:
        _drop_empty_partitions(replace(run, done=emptied))
    if old_tables:
        _prune_tables(run, old_tables)

    run.done.partitions += emptied.partitions
    run.done.freed_bytes += emptied.freed_bytes
    run.done.stopped = run.done.stopped or emptied.stopped
    return run.done


def _prune_tables(run: _Run, old_tables: Sequence[_OldTable]) -> None:
    undelivered = _read_undelivered(run)
    old_tables = [table for table in old_tables if not _keep_partition(run, table, undelivered)]
    if old_tables:
        _remove_old_rows(run, old_tables, undelivered)

    done = run.done
    if done.unverified and not (done.rows or done.partitions or done.stopped):
        raise _nothing_verified(done, f"table {run.pipeline.definition.outbox.table}")


def _remove_old_rows(run: _Run, old_tables: Sequence[_OldTable], undelivered: PositionSet) -> None:
    pipeline, definition, dry_run = run.pipeline, run.pipeline.definition, run.dry_run
    old = OldRows(
        run.before,
        outbox_tables=[table.name for table in old_tables if not table.of_history],
        history_tables=[table.name for table in old_tables if table.of_history],
        ignored=undelivered,
    )
    deletable = _find_deletable(run, old)
    run = replace(run, deletable=deletable)

    for table in old_tables:
        if table.dropped_bytes is None:
            _delete(run, table)
        elif not run.done.stopped:
            _drop(run, table.name, table.dropped_bytes)

    done = run.done
    done.expired = min(done.expired, done.unverified)  # the run may have stopped early
    if done.reusable_bytes:
        _warn_of_old_snapshot(pipeline)
    if done.rows and not dry_run and deletable.rows.state.sequence is not None:
        with Reconciler(definition) as reconciler:
            reconciler.note_pruned(deletable.numbers)
    if done.unverified and deletable.rows_have_moved():
        done.stopped = f"the table was rewritten after its rows were compared; run {outboxctl('prune')} again"
        pipeline.on_progress(f"stopped: {done.stopped}")


def _nothing_verified(done: PruneResult, where: str) -> Refused:
    old = f"{done.unverified:,} rows are older than outbox.retention"
    if done.expired == done.unverified:
        problem = (
            f"{old}, but their records have expired, and the checkpoint is the only evidence of delivery"
        )
        return Refused(problem, where=where, remedy=str(EXPIRED_REMEDY))
    remedy = f"run {outboxctl('audit')} to see why; {outboxctl('recover')} publishes any missing rows"
    return Refused(f"{old}, and none of them is known to be delivered", where=where, remedy=remedy)


@dataclass(frozen=True, slots=True)
class _OldTable:
    """A table or partition that contains old rows, or an expired daily partition."""

    name: str
    of_history: bool
    dropped_bytes: int | None = None  # the size of a partition that is dropped as a whole
    first_pages: Sequence[int] = ()  # otherwise, where each range of BATCH_PAGES with old rows begins
    files: Mapping[int, int] = field(default_factory=dict)  # the table files that these pages belong to


@dataclass(frozen=True, slots=True)
class _Deletable:
    """The rows that may be deleted, as long as their table has not been rewritten since the comparison."""

    rows: Rows
    numbers: PositionSet
    snapshot: snapshots.ExportedSnapshot | None

    def rows_have_moved(self) -> bool:
        """Return whether any remaining table has been rewritten since the comparison."""
        if self.snapshot is None:
            return False
        present = snapshots.read_files(self.rows.conn, self.snapshot.tables)
        return any(present.get(oid, file) != file for oid, file in self.snapshot.files.items())


@dataclass(frozen=True, slots=True)
class _Run:
    pipeline: Pipeline
    names: RelayNames
    shape: OutboxShape
    before: datetime
    dry_run: bool
    done: PruneResult
    deletable: _Deletable | None = None

    @property
    def occurred_at(self) -> sql.Composable:
        return self.shape.places()["occurred_at"]

    def moment(self, table: _OldTable) -> sql.Composable:
        """Return the SQL expression for the timestamp that determines a row's age in this table."""
        return RELAYED_AT if table.of_history else self.occurred_at

    def read_files(self, table: _OldTable) -> Mapping[int, int]:
        return snapshots.read_files(self.pipeline.conn, [self.names.qualified(table.name).as_string(None)])

    def with_old_pages(self, table: _OldTable) -> _OldTable:
        """Return `table` with the page ranges that contain old rows filled in."""
        files = self.read_files(table)
        places = {"table": self.names.qualified(table.name), "moment": self.moment(table)}
        query = statements.compose("prune_read_old_pages", **places)
        values = {"before": self.before, "pages": BATCH_PAGES}
        with outbox_shape.preferring_indexes(self.pipeline.conn):
            pages = self.pipeline.conn.execute(query, values, prepare=False).fetchall()
        return replace(table, first_pages=[page for (page,) in pages], files=files)

    def run_on_old(
        self, name: LiteralString, table: str, moment: sql.Composable, pages: Pages, **places: sql.Composable
    ) -> tuple[Any, ...]:
        query = self.shape.statement(name, table=self.names.qualified(table), moment=moment, **places)
        (row,) = self.pipeline.conn.execute(query, {**pages, "before": self.before}, prepare=False)
        return row

    def select(self, table: str, moment: sql.Composable, pages: Pages) -> tuple[int, sql.Composable | None]:
        """Return the number of old rows in `pages`, and a condition for the deletable ones (or None)."""
        assert self.deletable is not None
        rows = self.deletable.rows
        old, first, last = self.run_on_old("prune_read_span", table, moment, pages, number=rows.number)
        numbers = self.deletable.numbers.within(first, last) if old else PositionSet()
        return old, rows.among(numbers) if numbers else None


def _find_old_tables(run: _Run, parent: str) -> list[_OldTable]:
    of_history = parent == run.names.history
    old_tables = []
    for name, end, size in _read_partitions(run, parent):
        if end is None or of_history:  # without an end, it is a plain table or the default partition
            table = run.with_old_pages(_OldTable(name, of_history))
            if table.first_pages:
                old_tables.append(table)
        elif end <= run.before:
            old_tables.append(_OldTable(name, of_history, dropped_bytes=size))
    return old_tables


def _read_undelivered(run: _Run) -> PositionSet:
    """Bring the checkpoint up to date, and return the positions that it lists as missing or unknown.

    These rows are kept without searching Kafka, because the search would read their topics to the end in
    every run. The reconciliation continues to look for their records. Trusting the checkpoint is safe here,
    because a wrong entry only causes a row to be kept.
    """
    conn, definition = run.pipeline.conn, run.pipeline.definition
    if definition.has_kafka:
        preflight.check_event_topics(definition)

    with Reconciler(definition, store=not run.dry_run) as reconciler:
        status = reconciler.status()
        # Bring a stored checkpoint up to date first, so that no row is deleted before it has been compared.
        if status.stored or status.missing or status.unknown:
            send_heartbeat = None if run.dry_run else delivery.heartbeat_sender(conn, definition)
            delivery.catch_up(reconciler, SETTLE_SECONDS, run.pipeline.on_progress, send_heartbeat)
        checkpoint = reconciler.load_checkpoint()
    return checkpoint.positions(*UNRESOLVED) if checkpoint else PositionSet()


def _keep_partition(run: _Run, table: _OldTable, undelivered: PositionSet) -> bool:
    """Return whether undelivered rows prevent dropping a partition. If so, report that it is kept."""
    if table.dropped_bytes is None or not undelivered:
        return False

    query = run.shape.statement("prune_count_positions", table=run.names.qualified(table.name))
    values = {"first": undelivered.first, "last": undelivered.last, "only": undelivered.multirange()}
    ((count,),) = run.pipeline.conn.execute(query, values, prepare=False)
    if count:
        _report_kept(run, table.name, count)
    return bool(count)


def _report_kept(run: _Run, partition: str, unverified: int) -> None:
    run.done.unverified += unverified
    run.pipeline.on_progress(f"{partition} is kept: {unverified:,} of its rows are not known to be delivered")


@snapshots.repeated_after_rewrite
def _find_deletable(run: _Run, old: OldRows) -> _Deletable:
    """Compare the old rows with Kafka. The comparison's snapshot is released before rows are deleted."""
    conn, definition = run.pipeline.conn, run.pipeline.definition
    send_heartbeat = None if run.dry_run else delivery.heartbeat_sender(conn, definition)
    run.pipeline.on_progress("comparing the old rows with the topics")

    with Reconciler(definition, store=not run.dry_run) as reconciler:
        with compare(definition, old=old, wait=SETTLE_SECONDS, send_heartbeat=send_heartbeat) as comparison:
            is_stored = comparison.update_checkpoint(reconciler)
            numbers = comparison.numbers(*delivery.DELETABLE)
            if not definition.outbox.prune_expired:
                unconfirmed = comparison.session().read_in_outbox(comparison.delivered_earlier)
                numbers -= unconfirmed
                run.done.expired = len(unconfirmed)
            deletable = _Deletable(comparison.session(conn), numbers, comparison.session().snapshot)

        # Whatever removed these records may have removed those of newer rows too. Compare all rows now, so
        # that one incident produces one warning instead of a new one in each run.
        if is_stored and any(group.reason in ONCE_DELIVERED for group in comparison.status.groups):
            with compare(definition, wait=SETTLE_SECONDS, send_heartbeat=send_heartbeat) as of_all_rows:
                of_all_rows.update_checkpoint(reconciler)
    return deletable


def _read_partitions(run: _Run, table: str) -> Sequence[tuple[str, datetime | None, int]]:
    """Return (name, upper bound, size in bytes) for each partition of a table.

    For an unpartitioned table, the only entry is (table, None, 0).
    """
    place = {"table": run.names.qualified(table).as_string(run.pipeline.conn)}
    partitions = run.pipeline.conn.execute(statements.get("prune_read_partitions"), place).fetchall()
    return partitions or [(table, None, 0)]


def _drop(run: _Run, name: str, size: int) -> None:
    """Drop a partition if all of its rows may be deleted and no row was added during the check."""
    table = {"partition": run.names.qualified(name)}
    _, condition = run.select(name, run.occurred_at, EVERY_ROW)

    def counts() -> tuple[Any, ...]:
        selected = condition or sql.SQL("false")
        return run.run_on_old("prune_count", name, run.occurred_at, EVERY_ROW, deletable=selected)

    count, deletable = counts()
    if deletable < count:
        _report_kept(run, name, count - deletable)
        return

    def drop() -> bool:
        run.pipeline.conn.execute(statements.compose("prune_lock_partition", **table))
        if counts() != (count, count):
            return False
        run.pipeline.conn.execute(statements.compose("prune_drop_partition", **table))
        return True

    try:
        if not run.dry_run and not table_locks.run(
            run.pipeline.conn, [run.names.qualified(run.names.outbox)], drop, exclusive=True
        ):
            run.pipeline.on_progress(f"{name} is kept: a row has just been added")
            return
    except table_locks.TableBusy as error:
        run.done.stopped = f"{name} is in use by another session: {error.problem}"
        run.pipeline.on_progress(f"stopped: {run.done.stopped}")
        return
    run.done.partitions.append(name)
    run.done.rows += count
    run.done.freed_bytes += size


def _drop_empty_partitions(run: _Run) -> None:
    """Drop the old daily partitions that the relay has emptied, because they slow down its queries.

    If a row for such a day is inserted later, such as a retried dead letter, it goes to the default
    partition.
    """
    conn, outbox = run.pipeline.conn, run.pipeline.definition.outbox
    is_daily = outbox.partition is Partitioning.DAILY and outbox.columns is None
    live = live_table.read(conn, outbox.table) if is_daily else None
    if live is None or f"{outbox.table.name}_default" not in live.partitions:
        return

    partitions = _read_partitions(run, run.names.outbox)
    sizes = {name: size for name, end, size in partitions if end and end <= run.before}
    if sizes and not live.ours:
        run.pipeline.on_progress(
            f"warning: to drop old partitions, run {outboxctl('prune')} as the table's owner"
        )
        return

    parent = run.names.qualified(run.names.outbox)
    try:
        empty = _find_empty(run, list(sizes))
        for start in range(0, len(empty), BATCH_PARTITIONS):
            names = empty[start : start + BATCH_PARTITIONS]
            if not run.dry_run:
                drop = partial(_drop_if_empty, run, names)
                names = table_locks.run(
                    conn, [parent], drop, exclusive=True, on_progress=run.pipeline.on_progress
                )
            run.done.partitions += names
            run.done.freed_bytes += sum(sizes[name] for name in names)
    except table_locks.TableBusy as error:
        run.done.stopped = f"old partitions were not dropped: {error.problem}"
    except (errors.InsufficientPrivilege, errors.DependentObjectsStillExist) as error:
        run.done.stopped = f"old partitions were not dropped: {error.diag.message_primary}"


def _find_empty(run: _Run, partitions: Sequence[str]) -> list[str]:
    """Return the partitions that have no committed rows, skipping any that another prune has dropped."""
    conn, empty = run.pipeline.conn, []
    for name in partitions:
        query = statements.compose("prune_find_row", partition=run.names.qualified(name))
        with suppress(errors.UndefinedTable), conn.transaction():
            if not conn.execute(query).rowcount:
                empty.append(name)
    return empty


def _drop_if_empty(run: _Run, partitions: Sequence[str]) -> list[str]:
    """Wait for all writers, then drop the partitions that are still empty and return their names.

    Must be called inside a transaction.
    """
    conn, names = run.pipeline.conn, run.names
    conn.execute(statements.compose("prune_lock_parent", table=names.qualified(names.outbox)))
    partitions = _find_empty(run, partitions)
    for name in partitions:
        conn.execute(statements.compose("prune_lock_empty_partition", partition=names.qualified(name)))

    empty = _find_empty(run, partitions)  # a row may have been inserted directly before that lock
    for name in empty:
        conn.execute(statements.compose("prune_drop_partition", partition=names.qualified(name)))
    return empty


def _delete(run: _Run, table: _OldTable) -> None:
    """Delete from an unpartitioned table, a few pages at a time."""
    if run.read_files(table) != table.files:  # a rewrite has moved the rows to other pages
        table = run.with_old_pages(table)

    name, moment = table.name, run.moment(table)
    for page in table.first_pages:
        pages = {"from_row": f"({page},0)", "to_row": f"({page + BATCH_PAGES},0)"}
        old, condition = run.select(name, moment, pages)
        if condition is None:
            run.done.unverified += old
            continue
        if run.dry_run:
            old, rows = run.run_on_old("prune_count", name, moment, pages, deletable=condition)
            run.done.rows += rows
            run.done.unverified += old - rows
            continue
        with delete_trigger.allow_deletes(run.pipeline.conn):
            rows, size = run.run_on_old("prune_delete", name, moment, pages, deletable=condition)
        run.done.rows += rows
        if rows < old:  # counted again, since another prune may have deleted the others
            run.done.unverified += run.select(name, moment, pages)[0]
        run.done.reusable_bytes += size
        run.pipeline.on_progress(RunningTotal(f"{run.done.rows:,} rows deleted"))


def _warn_of_old_snapshot(pipeline: Pipeline) -> None:
    """Warn if a long-lived snapshot keeps VACUUM from reclaiming the deleted rows."""
    [(database,)] = pipeline.conn.execute("SELECT current_database()")  # a pooler may use another name
    for transaction in catalog.read_transactions(pipeline.conn):
        is_a_user = transaction.prepared or transaction.backend_type == "client backend"
        seconds = transaction.seconds or 0
        if is_a_user and transaction.database == database and seconds >= OLD_SNAPSHOT_SECONDS:
            pipeline.on_progress(
                f"warning: {transaction.title} has held a snapshot for {seconds:.0f} s, "
                "so VACUUM cannot reclaim the deleted rows until it finishes"
            )
            return
