"""Sample PostgreSQL in a few round trips, with a statement timeout and at most AccessShare locks."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import cache
from math import inf
from typing import Any, Final, LiteralString

import psycopg
from psycopg import errors
from psycopg import sql as composed

from outbox_connectors.definition import OutboxColumns, TableName
from outbox_connectors.errors import AccessDenied, Refused, Unreachable
from outbox_connectors.findings import Finding
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline import sql
from outbox_pipeline.connect import source_server
from outbox_pipeline.database_checks import captured_table, missing_heartbeat
from outbox_pipeline.live_pipeline import LockHolder, lock_key
from outbox_pipeline.servers import time_limits
from outbox_pipeline.servers.postgres import (
    captured_tables,
    catalog,
    locks,
    outbox_shape,
    providers,
    shard_layout,
    trust,
)
from outbox_pipeline.servers.postgres.captured_tables import OF_POSTGIS, SkippedTables
from outbox_pipeline.servers.postgres.catalog import OpenTransaction, Publication, publication_statement
from outbox_pipeline.servers.postgres.outbox_shape import OutboxShape
from outbox_pipeline.servers.postgres.positions import publication_of
from outbox_pipeline.servers.state import gap_table, origin
from outbox_pipeline.servers.state.gap_table import parse_gaps
from outbox_pipeline.servers.state.relay_names import RelayNames
from outbox_pipeline.watch.sources.asked_tables import listing_of
from outbox_pipeline.watch.sources.inboxes import InboxSource
from outbox_pipeline.watch.sources.optional_functions import FUNCTIONS, OptionalFunctions, expression
from outbox_pipeline.watch.sources.periodic_checks import PeriodicChecks
from outbox_pipeline.watch.sources.relay import RelaySource, age, first
from outbox_pipeline.watch.sources.sample import (
    IDENTITY,
    WAL_POSITION,
    GapTable,
    OutboxSample,
    PostgresSample,
    SentTable,
    ServerSample,
    ServerSettings,
    TableListing,
    TableStatistics,
    WatchedNames,
)
from outbox_pipeline.watch.verdict import UnreachableSource

TIMEOUTS = {"statement_timeout": "3s", "lock_timeout": "300ms"}
SETTINGS = (
    "wal_segment_size",
    "max_wal_size",
    "max_slot_wal_keep_size",
    "wal_keep_size",
    "checkpoint_timeout",
    "checkpoint_completion_target",
    "max_replication_slots",
    "wal_sender_timeout",
    "idle_replication_slot_timeout",
    "synchronized_standby_slots",
)
# Errors of an optional statement that do not fail the sample: a revoked right, a dropped table, a time-out.
HARMLESS = (
    errors.InsufficientPrivilege,
    errors.UndefinedTable,
    errors.UndefinedColumn,
    errors.QueryCanceled,
)
_UNITS = {"B": 1, "kB": 1024, "8kB": 8192, "MB": 1024**2, "ms": 0.001, "s": 1, "min": 60}
LISTING_SHARE: Final = 0.01  # the share of the time that may go into listing the tables
LISTING_SECONDS: Final = (5.0, 60.0)  # the shortest and the longest pause between two listings
RESTART_SECONDS: Final = 30.0  # for Debezium or a person to update the publication after a filter change
_SLOT: Final = ("database.dbname", "slot.name")
_SOURCE: Final = ("database.hostname", "database.port", *_SLOT)
_FILTERS: Final = ("table.", "schema.", "publication.", "skipped.")
_ROUTING: Final = ("topic.", "transforms", "skip.", "tombstones.", "signal.data.")


class _ConnectedSource:
    """Base class that holds a source's connection and periodic checks.

    The connection is None before the first sample and after a failure.
    """

    def __init__(self, slot: str) -> None:
        self._conn: psycopg.Connection[Any] | None = None
        self._slot = slot
        self._functions = OptionalFunctions()
        self._provider = providers.OWN_SERVER
        self.checks = PeriodicChecks(slot)
        self._is_blocked = False  # a lock has kept the latest attempt from reading something

    def _prepare(self, conn: psycopg.Connection[Any]) -> None:
        """Make a new session read-only with time-outs, and find out what the server offers."""
        conn.execute(sql.get("watch_session"), TIMEOUTS)
        self._provider = providers.read(conn)
        self._functions.probe(conn)

    def _read(
        self,
        conn: psycopg.Connection[Any],
        document: Mapping[str, Any],
        publication: Any,
        oldest: float | None,
    ) -> PostgresSample:
        """Build a sample from the main statement's `document`, and add the figures of the server's folders.

        Raises AccessDenied if there is a usable slot but no WAL position, which all its figures need.
        """
        unknown = self._functions.unknown
        self._functions.follow_privileges(document["denied"])
        sample = read(document, publication, self._functions.read_files(conn), oldest)

        if WAL_POSITION in unknown and (slot := sample.slot(self._slot)) and not slot.lost:
            self.close()
            remedy = "grant EXECUTE on that function to the role"
            raise AccessDenied(f"a slot cannot be watched without {FUNCTIONS[WAL_POSITION]}", remedy=remedy)

        unknown |= self._functions.unknown
        server = replace(sample.server, provider=self._provider, unknown=tuple(sorted(unknown)))
        return replace(sample, server=server)

    @contextmanager
    def _unless_locked(self) -> Iterator[None]:
        """Skip the rest of the block and set `_is_blocked` if a table is locked."""
        try:
            yield
        except errors.LockNotAvailable:
            self._is_blocked = True

    def _sample(
        self, conn: psycopg.Connection[Any], attempt: Callable[[psycopg.Connection[Any]], PostgresSample]
    ) -> PostgresSample:
        """Take a sample and add the results of the checks. Report any lock that leaves the sample incomplete.

        A new lock is reported only after time_limits.LOCK_WAIT, so that a quick migration raises no alert.
        The wait is split into short attempts, because one long wait would make the server look unreachable.
        """
        deadline = time.monotonic() + (0.0 if self._is_blocked else time_limits.LOCK_WAIT)
        while True:
            self._is_blocked = False
            sample = attempt(conn)
            with self._unless_locked():
                self.checks.run_if_due(conn, sample)

            if not self._is_blocked:
                return self.checks.add_results(sample)
            if time.monotonic() >= deadline:
                return replace(self.checks.add_results(sample), lock=locks.finding(locks.describe(conn)))

    def close(self) -> None:
        if self._conn is not None:
            self._conn.close()
        self._conn = None


def _describe_failure(error: psycopg.Error) -> str:
    problem = " ".join(str(error).split()) or type(error).__name__
    # This session sets its own timeouts, so make clear that the server's settings are not the cause.
    if isinstance(error, errors.QueryCanceled):
        problem += f" (outboxctl sets statement_timeout to {TIMEOUTS['statement_timeout']} for this query)"
    elif isinstance(error, errors.LockNotAvailable):
        problem += f" (outboxctl sets lock_timeout to {TIMEOUTS['lock_timeout']} for this query)"
    return f"the status query to PostgreSQL failed: {problem}"


class PostgresSource(_ConnectedSource):
    """Samples PostgreSQL over one connection, which is opened lazily and reopened if it is lost.

    Values that cannot be read are None in the sample. `look` raises Unreachable if the server does not
    respond. Not thread-safe.
    """

    def __init__(
        self,
        connect: Callable[[], psycopg.Connection[Any]],
        names: WatchedNames,
        table: TableName,
        columns: OutboxColumns | None = None,
        policy: trust.TrustPolicy = trust.NAMED_BY_OPERATOR,
    ) -> None:
        super().__init__(names.slot)
        self._connect = connect
        self._policy = policy
        self._table, self._columns = table, columns
        self._shape = OutboxShape(table)

        self._parameters = {
            **catalog.publication_values(names.publication, table, members=False),
            "heartbeat_sender": names.heartbeat_sender,
            "settings": list(SETTINGS),
            "functions": list(FUNCTIONS.values()),
            "slot": names.slot,
            "id": (columns and columns.id) or "id",
            "gap": gap_table.relation(table)["gap"],
        }
        self._lock = {"key": lock_key(names.pipeline)}

        self._shard, self._key = names.shard, names.key_column
        suffix = f"_{names.shard.suffix}" if names.shard else ""
        self._base_names = names.slot.removesuffix(suffix), names.publication.removesuffix(suffix)
        self._parameters["base_publication"] = self._base_names[1]
        self._wrong_filter = False
        self._relay = RelaySource(RelayNames(table.schema, table.name, names.pipeline))
        self._inboxes = InboxSource(names.groups)

        self._look_again = False
        self._readable = False  # the outbox is trusted, and this role may select from it
        self._id_indexed = False
        self._trusted = False  # the trust check has found nothing against the outbox
        self._gap_oid: int | None = None  # of the gap table, once it is known to be trusted
        self._is_shape_read = False
        self._has_events = True  # until a statement shows that the table lacks the columns

    def look(self) -> PostgresSample:
        """Read the state of the server, its slots and the outbox. Raises Unreachable or AccessDenied."""
        try:
            if self._conn is None or self._conn.closed:
                self._conn = self._open()
                self._look(self._conn)  # finds out what the session may read
                self._is_blocked = False
            sample = self._sample(self._conn, self._look_as_needed)
            dead_letters = self._inboxes.count_dead_letters(self._conn)
            return replace(
                sample, dead_letters=dead_letters, positions=self._inboxes.read_positions(self._conn)
            )
        except psycopg.Error as error:
            self.close()
            kind = AccessDenied if isinstance(error, errors.InsufficientPrivilege) else Unreachable
            raise kind(_describe_failure(error)) from error

    def _look_as_needed(self, conn: psycopg.Connection[Any]) -> PostgresSample:
        sample = self._look(conn)
        if self._look_again:  # a relay was set up, or a switch has stored a publisher
            self._is_shape_read = False  # `relay --init` may have added a column
            self._trusted = not trust.find_untrusted_of_outbox(conn, self._table, self._policy)
            sample = self._look(conn)
        return sample

    def _open(self) -> psycopg.Connection[Any]:
        """Open a read-only session with time-outs, and check whether the outbox table is safe to read."""
        conn = self._conn = self._connect()
        try:
            self._prepare(conn)
            self._is_shape_read = False
            conn.prepare_threshold = 0  # the trust check runs again for the gap table, and is slow to plan
            # Reading a view, or a table with a policy, runs code of its owner.
            self._trusted = not trust.find_untrusted_of_outbox(conn, self._table, self._policy)
        except BaseException:
            conn.close()
            raise
        return conn

    def _read_shape(self, conn: psycopg.Connection[Any]) -> bool:
        """Load the outbox's column layout, and return whether it has the columns needed to read events.

        Without `outbox.columns`, the standard layout is assumed: no query is run, and the result is True.
        """
        try:
            self._shape = outbox_shape.read_table(conn, self._table, self._columns)
            self._shape.places()
        except Refused:
            return False
        return True

    def _look(self, conn: psycopg.Connection[Any]) -> PostgresSample:
        """Run the sampling queries in pipeline mode, skipping any for which the role lacks privileges.

        Each call determines which optional queries the next call may send. If an optional query fails with a
        harmless error, the sample omits its result and the results of later queries. Each `sync` waits for
        the results.

        Each statement is prepared on first use, to avoid a problem in psycopg 3.3. By default, psycopg
        prepares a statement only after five uses. If the batch of queries is aborted at that moment, psycopg
        wrongly believes that the statement has been prepared.
        """
        if not self._is_shape_read:
            with self._unless_locked():
                self._has_events, self._is_shape_read = self._read_shape(conn), True

        major = conn.info.server_version // 10000
        main, publication, gap_table_lookup, gaps, oldest, row_filter, lock_holder = (
            conn.cursor() for _ in range(7)
        )

        try:
            with conn.pipeline() as pipeline:
                main.execute(sample_statement(self._functions.unknown), self._parameters, prepare=True)
                publication.execute(
                    publication_statement("read_publication", major), self._parameters, prepare=True
                )
                gap_table_lookup.execute(sql.get("gap_find"), self._parameters, prepare=True)
                lock_holder.execute(sql.get("read_pipeline_lock_holder"), self._lock, prepare=True)
                self._relay.send_objects(conn)
                pipeline.sync()  # a failure of what follows does not affect the sample

                if self._gap_oid is not None:  # before anything that waits for a lock on the outbox
                    gaps.execute(self._open_gaps_statement(), self._parameters, prepare=True)
                    pipeline.sync()
                if self._shard:
                    row_filter.execute(
                        publication_statement("watch_shard_filter", major), self._parameters, prepare=True
                    )
                    pipeline.sync()

                self._relay.send_contents(conn, self._shape, trusted=self._trusted, readable=self._readable)
                pipeline.sync()
                if self._readable and self._id_indexed and (self._has_events or not self._shape.live):
                    query = self._shape.statement(self._shape.variant("watch_oldest_event"))
                    oldest.execute(outbox_shape.without_parameters(query), prepare=True)
        except errors.LockNotAvailable:
            self._is_blocked = True
        except (*HARMLESS, Refused) as error:
            if isinstance(error, Refused):  # a table has become untrusted
                self._trusted = not trust.find_untrusted_of_outbox(conn, self._table, self._policy)
            self._readable = False
            self._relay.forget()
            if gaps.description is None:  # otherwise the gaps were read before another statement failed
                self._gap_oid = None
            self._has_events = self._has_events and not isinstance(error, errors.UndefinedColumn)

        document = first(main)
        if document is None or publication.description is None:
            raise psycopg.OperationalError(
                "the statement was canceled by a lock timeout or a statement timeout"
            )
        sample = self._read(conn, document, first(publication), first(oldest))
        sample = self._with_shards(sample, document["publications"], first(row_filter))

        self._id_indexed = document["id_indexed"]
        self._readable = (
            self._trusted and self._is_shape_read and bool(sample.outbox and sample.outbox.readable)
        )
        sample = replace(sample, gap_table=self._check_gap_table(conn, first(gap_table_lookup), first(gaps)))
        relay, self._look_again = self._relay.read(trusted=self._trusted, readable=self._readable)
        return replace(sample, relay=relay, lock_holder=_lock_holder(lock_holder))

    def _with_shards(self, sample: PostgresSample, comments: Any, row_filter: str | None) -> PostgresSample:
        """Return a copy of `sample` with information about shards added.

        `row_filter` is the WHERE clause of the watched shard's publication. It is None if a lock on
        the outbox table prevented reading the clause. The result of the previous check is then reused.

        For a shard, `Publication.row_filter` in the result is True if the filter is wrong or missing.
        """
        sample = replace(sample, layout=shard_layout.parse(comments, sample.slots, *self._base_names))
        if self._shard is None or sample.publication is None:
            return sample
        if row_filter is not None:
            self._wrong_filter = not shard_layout.filter_matches(row_filter, self._shard, self._key)
        wrong = self._wrong_filter or not sample.publication.row_filter
        return replace(sample, publication=replace(sample.publication, row_filter=wrong))

    def _check_gap_table(self, conn: psycopg.Connection[Any], table_info: Any, gaps: Any) -> GapTable | None:
        """Return the state of the gap table, or None if there is none.

        `table_info` and `gaps` are the results of the statements `gap_find` and `gap_read_open`.

        The first call that finds the table returns no rows. It only checks that the table is safe to read.
        Reading a view, or a table with a row-security policy, could run someone else's code with the
        privileges of this connection.
        """
        name = gap_table.name_of(self._table).as_string(None)
        if table_info is None:
            self._gap_oid = None
            return None

        if table_info["oid"] != self._gap_oid:
            trusted = table_info["readable"] and not trust.find_untrusted(conn, [name], self._policy)
            self._gap_oid, gaps = (table_info["oid"] if trusted else None), None
        writable = table_info["writable"] and self._gap_oid is not None
        return GapTable(writable, parse_gaps(gaps or ()), parse_gaps(gaps or (), closed=True))

    def _open_gaps_statement(self) -> composed.Composed:
        return composed.SQL(sql.get("gap_read_open")).format(gap=gap_table.name_of(self._table))


def _lock_holder(cursor: psycopg.Cursor[Any]) -> LockHolder | None:
    row = cursor.fetchone() if cursor.description else None
    return LockHolder(*row) if row else None


@cache
def sample_statement(unknown: frozenset[str] = frozenset()) -> bytes:
    """Return the statement `watch_sample`, with its queries embedded, and NULL for `unknown` figures."""
    names = ("read_slots", "read_transactions", "read_publication_comments", "watch_find_denied")
    parts: dict[str, composed.Composable] = {name: composed.SQL(sql.get(name)) for name in names}
    parts |= {figure: expression(figure, unknown) for figure in FUNCTIONS}
    identity = composed.SQL("({})").format(composed.SQL(sql.get("identity_read")))
    parts["identity"] = composed.NULL if IDENTITY in unknown else identity
    counts = _counts_statement("ARRAY(SELECT oid FROM tree WHERE relkind = 'r')")
    return composed.SQL(sql.get("watch_sample")).format(**parts, outbox_counts=counts).as_bytes(None)


def _counts_statement(tables: LiteralString = "%(tables)s") -> composed.Composed:
    """Return the statement `watch_row_counts`. `tables` is an SQL expression for an array of oids."""
    return composed.SQL(sql.get("watch_row_counts")).format(oids=composed.SQL(tables))


def _row_counts(raw: Mapping[str, list[int]]) -> dict[int, TableStatistics]:
    return {int(oid): TableStatistics(*values) for oid, values in raw.items()}


def read(
    document: Mapping[str, Any],
    publication: Mapping[str, Any] | None,
    wal_files: Mapping[str, Any],
    oldest: float | None,
) -> PostgresSample:
    """Build a `PostgresSample` from the JSON results of the sampling queries. Performs no I/O.

    `oldest` is the age of the oldest outbox row, in seconds.
    """
    outbox, settings = document["outbox"], _settings(document["settings"])
    server = ServerSample(
        **document["server"],
        **{"wal_dir_bytes": None, **wal_files},
        settings=settings,
    )
    return PostgresSample(
        server=server,
        slots=tuple(catalog.slot_of(raw) for raw in document["slots"]),
        transactions=tuple(OpenTransaction(**raw) for raw in document["transactions"]),
        outbox=OutboxSample(**outbox, oldest_seconds=age(oldest)) if outbox else None,
        publication=Publication(**publication) if publication else None,
        heartbeat_senders=document["heartbeat_senders"],
        counts=_row_counts(document["counts"]),
        other_origin=document["identity"] and origin.parse(document["identity"]).difference,
    )


def _settings(raw: Mapping[str, tuple[str, str | None]]) -> ServerSettings:
    """Convert the settings to bytes or seconds. A setting that the server does not have is treated as 0."""

    def number(name: str) -> float:
        setting, unit = raw.get(name, ("0", None))
        if float(setting) < 0:  # "no limit", which has no unit
            return -1.0
        return float(setting) * _UNITS.get(unit or "", 1)

    cap = number("max_slot_wal_keep_size")
    listed = raw.get("synchronized_standby_slots", ("", None))[0]
    standby_slots = [name.strip(' "') for name in listed.split(",")]
    return ServerSettings(
        segment_bytes=int(number("wal_segment_size")),
        max_wal_bytes=int(number("max_wal_size")),
        slot_cap_bytes=int(cap) if cap >= 0 else None,
        wal_keep_bytes=int(number("wal_keep_size")),
        checkpoint_timeout=number("checkpoint_timeout"),
        checkpoint_completion_target=number("checkpoint_completion_target"),
        max_replication_slots=int(number("max_replication_slots")),
        wal_sender_timeout=number("wal_sender_timeout"),
        idle_slot_timeout=max(0.0, number("idle_replication_slot_timeout")),
        synchronized_standby_slots=tuple(name for name in standby_slots if name),
    )


class TablesSource(_ConnectedSource):
    """Samples the server, and counts the changes in the tables that a connector's `config` captures.

    Not thread-safe. The connection is opened lazily and reopened if it is lost.
    """

    def __init__(self, connect: Callable[[], psycopg.Connection[Any]], config: Mapping[str, str]) -> None:
        super().__init__(config.get("slot.name", "debezium"))
        self._connect, self._config = connect, config
        self._tables: list[int] = []
        self._listing = TableListing()
        # These are read only with the listing, since they may be many.
        self._other_counts: dict[int, TableStatistics] = {}
        self._skipped: tuple[SkippedTables, ...] = ()
        self._next_listing_at = -inf
        self._reconfigured_at = -inf
        self._first_live_config: Mapping[str, str] | None = None
        self._no_heartbeat: Finding | None = None
        self._sent: tuple[SentTable, ...] = ()
        self._moved: list[str] = []  # the properties of _SOURCE that differ from it

    def follow(
        self, sample: PostgresSample, config: Mapping[str, str] | None
    ) -> PostgresSample | UnreachableSource:
        """Switch to the connector's live `config`, and return `sample` without any data that is now outdated.

        If the filters or the routing have changed, the table listing is removed and is read again for the
        next sample. For RESTART_SECONDS after a filter change, no table is reported as skipped. If the
        connector has moved to another server or slot, the result is an `UnreachableSource`.

        `config` is None if it could not be read. The only I/O is to look up a changed host name.
        """
        if config is not None:
            self._first_live_config = self._first_live_config or config
            is_same_server = source_server.is_same_server(config, self._first_live_config)
            keys = _SLOT if is_same_server else _SOURCE
            self._moved = [key for key in keys if config.get(key) != self._first_live_config.get(key)]
        if self._moved:
            reason = (
                f"the connector's {self._moved[0]} has changed, so the connector now reads a different slot"
            )
            return UnreachableSource("postgres", reason, f"restart {outboxctl('watch')}", refused=True)

        if config is not None and _filters(config) != _filters(self._config):
            self._reconfigured_at = time.monotonic()
        if config is not None and _filters_and_routing(config) != _filters_and_routing(self._config):
            self._config, self._next_listing_at = config, -inf
            sample = replace(sample, listing=None)

        if time.monotonic() - self._reconfigured_at >= RESTART_SECONDS:
            return sample
        self._next_listing_at = -inf
        return replace(sample, skipped=())

    def look(self) -> PostgresSample:
        """Read the server's state and the tables' row counts, connecting if needed. Raises Unreachable."""
        try:
            if self._conn is None or self._conn.closed:
                self._conn = self._connect()
                self._prepare(self._conn)
                self._next_listing_at = -inf  # this may be a new server, with other oids
            sample = self._sample(self._conn, self._look)
            return replace(sample, no_heartbeat=self._no_heartbeat, sent_tables=self._sent)
        except psycopg.Error as error:
            self.close()
            raise Unreachable(_describe_failure(error)) from error

    def _look(self, conn: psycopg.Connection[Any]) -> PostgresSample:
        is_listed_anew = False
        if time.monotonic() >= self._next_listing_at:
            with self._unless_locked():
                self._list_tables(conn)
                is_listed_anew = True

        # Read the counts before the WAL position, so that every counted row was committed before it.
        asked = (oid for table in self._listing.asked for oid in table.oids)
        counts = self._other_counts | self._read_row_counts(conn, {*self._tables, *asked})

        major = conn.info.server_version // 10000
        no_outbox = catalog.publication_values(publication_of(self._config), None, members=False)
        no_outbox |= {"heartbeat_sender": "", "base_publication": None, "id": None}
        values = {**no_outbox, "settings": list(SETTINGS), "functions": list(FUNCTIONS.values())}
        document = first(conn.execute(sample_statement(self._functions.unknown), values, prepare=True))
        publication = conn.execute(publication_statement("read_publication", major), values, prepare=True)
        sample = self._read(conn, document, first(publication), None)
        if is_listed_anew:
            self._listing = replace(self._listing, read_at_wal=sample.server.wal_position or 0)

        captured = [counts[oid] for oid in self._tables]
        return replace(
            sample,
            changed_rows=sum(table.inserted + table.updated + table.deleted for table in captured),
            skipped=self._skipped,
            listing=None if self._next_listing_at == -inf and self._is_blocked else self._listing,
            counts=counts,
        )

    def _read_row_counts(
        self, conn: psycopg.Connection[Any], oids: Iterable[int]
    ) -> dict[int, TableStatistics]:
        return _row_counts(first(conn.execute(_counts_statement(), {"tables": list(oids)}, prepare=True)))

    def _list_tables(self, conn: psycopg.Connection[Any]) -> None:
        """Refresh the cached lists of requested, captured and skipped tables from the catalog.

        Also schedules the next listing. The interval increases with the duration of the query.
        """
        began = time.monotonic()
        live = captured_tables.read(conn, self._config)
        self._tables = [table.oid for table in live.captured]
        self._skipped = captured_table.skipped(live)
        self._listing = listing_of(live)
        self._other_counts = self._read_row_counts(conn, self._listing.others)
        self._no_heartbeat = missing_heartbeat.check(live) if self._config else None

        # Expect no changes from an empty table that the connector does not request, such as the signal table.
        asked_oids = {oid for table in self._listing.asked for oid in table.oids}
        self._sent = tuple(
            SentTable(table.root if live.via_root else table.name, table.may_have_rows)
            for table in live.captured
            if (table.may_have_rows or table.oid in asked_oids) and not table.name.endswith(OF_POSTGIS)
        )

        took = time.monotonic() - began
        shortest, longest = LISTING_SECONDS
        pause = min(longest, max(shortest, took / LISTING_SHARE))
        if self._skipped:  # notice a repair before the write-off, or the loss would be reported again
            pause = min(pause, took / LISTING_SHARE / 10)
        self._next_listing_at = began + pause


def _filters(config: Mapping[str, str]) -> dict[str, str]:
    return {key: value for key, value in config.items() if key.startswith(_FILTERS)}


def _filters_and_routing(config: Mapping[str, str]) -> dict[str, str]:
    return {key: value for key, value in config.items() if key.startswith((*_FILTERS, *_ROUTING))}
