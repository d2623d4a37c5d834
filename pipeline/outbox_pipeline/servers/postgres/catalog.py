"""Data classes and queries for slots, open transactions, publications and privileges.

The watch embeds the same SQL statements in its sampling query. WAL positions are integers; see `lsn`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from typing import Any

from psycopg.rows import class_row, dict_row
from psycopg.sql import SQL, Identifier

from outbox_connectors.definition import HEARTBEAT_SUFFIX, TableName
from outbox_pipeline import sql
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.plan import quoted
from outbox_pipeline.servers.postgres import Row, providers, read_rows, server_major

DEBEZIUM = "Debezium"  # application_name of its sessions: "Debezium Streaming" and the like
PINNED_SECONDS = 300.0  # a transaction that keeps WAL for longer is reported
REPLACES_EXCLUSIONS = "ALTER PUBLICATION needs a superuser here, and replaces the whole EXCEPT list"


@dataclass(frozen=True, slots=True)
class Sender:
    """The process that holds a slot: a WAL sender, or a session that reads the slot through SQL.

    A field is None or empty if the current role is not allowed to see it.
    """

    pid: int
    backend_type: str | None
    user: str | None
    application: str | None
    client: str | None
    state: str | None
    sent_lsn: int | None
    flush_lag: float | None  # seconds, the server's clock; None: idle, or the client never answers
    reply_at: float | None  # epoch, the client's clock
    wait_event: str | None = None
    started_at: int | None = None  # epoch seconds; distinguishes the process from a later one with its pid
    # How far the client had read at its last status update. Unlike `sent_lsn`, this also shows the progress
    # within a transaction (measured with Debezium 3.7.1 on PostgreSQL 18).
    received_lsn: int | None = None

    def __str__(self) -> str:
        parts = [f"process {self.pid}" + (f" of user {self.user}" if self.user else "")]
        parts += [f"application {self.application!r}"] if self.application else []
        parts += [f"from {self.client}"] if self.client else []
        return ", ".join(parts)

    @property
    def debezium(self) -> bool:
        return (self.application or "").startswith(DEBEZIUM)


@dataclass(frozen=True, slots=True)
class Slot:
    """A row of pg_replication_slots, with its statistics."""

    name: str
    kind: str  # logical or physical
    plugin: str | None
    database: str | None
    temporary: bool
    sender: Sender | None  # None: no process holds it
    restart_lsn: int | None
    confirmed_lsn: int | None
    wal_status: str | None  # None: the slot never reserved WAL
    safe_wal_bytes: int | None
    xmin_age: int | None
    catalog_xmin_age: int | None
    xmin: int | None = None
    catalog_xmin: int | None = None
    invalidation_reason: str | None = None  # PostgreSQL 17
    conflicting: bool | None = None  # PostgreSQL 16
    inactive_seconds: float | None = None  # PostgreSQL 17; restarts with the server
    failover: bool = False  # PostgreSQL 17
    synced: bool = False  # PostgreSQL 17
    spill_bytes: int = 0
    total_txns: int = 0
    stats_reset_at: float | None = None  # epoch; None: the statistics are as old as the slot
    slotsync_skip_reason: str | None = None  # PostgreSQL 19: why a standby did not update its copy last time

    @property
    def active(self) -> bool:
        return self.sender is not None

    @property
    def active_pid(self) -> int | None:
        return self.sender.pid if self.sender else None

    @property
    def lost(self) -> bool:
        """Whether the slot has been invalidated and can never be used again.

        The column `conflicting` is not a reliable sign of this. It is true for every lost slot on PostgreSQL
        16, but false for some on 17 (measured).
        """
        return self.wal_status == "lost" or self.invalidation_reason is not None

    @property
    def of_repack(self) -> bool:
        """Whether this is a slot of REPACK (CONCURRENTLY), limited by max_repack_replication_slots."""
        return self.temporary and self.plugin == "pgrepack"

    @property
    def unreserved(self) -> bool:
        """Whether the next checkpoint may invalidate the slot."""
        return self.wal_status == "unreserved" and not self.lost

    @property
    def unread(self) -> bool:
        """Whether the slot is inactive but still retains WAL."""
        return not self.active and not self.lost


@dataclass(frozen=True, slots=True)
class OpenTransaction:
    """A transaction that is open, or prepared for two-phase commit.

    A transaction with an `xid` has written data. It prevents the removal of WAL and dead rows, and blocks the
    creation of slots. A transaction that only holds a snapshot prevents only the removal of dead rows.
    """

    pid: int | None  # None: a prepared transaction belongs to no process
    gid: str | None  # the name of a prepared transaction
    user: str | None
    application: str | None
    seconds: float | None  # since it began or was prepared; None: no right to see it
    database: str | None = None
    backend_type: str | None = None
    state: str | None = None
    xid: int | None = None
    xid_age: int | None = None
    xmin_age: int | None = None

    def __str__(self) -> str:
        who = f"prepared transaction {self.gid!r}" if self.prepared else f"pid {self.pid}"
        application = f", application {self.application}" if self.application else ""
        return f"{who} (user {self.user or 'unknown'}{application}, open for {self.seconds or 0:.0f} s)"

    @property
    def prepared(self) -> bool:
        """Whether the transaction is prepared for two-phase commit."""
        return self.gid is not None

    @property
    def title(self) -> str:
        """Describe the transaction, without its age, so that an operator can find it."""
        name = f"prepared transaction {self.gid!r}" if self.prepared else f"backend {self.pid}"
        details = [f"database {self.database}"] if self.database else []
        details += [f"user {self.user}"] if self.user else []
        details += [f"application {self.application!r}"] if self.application else []
        details += [self.state] if self.state else []
        return f"{name} ({', '.join(details)})"


@dataclass(frozen=True, slots=True)
class Publication:
    """A publication, and whether it covers the outbox that was passed to `publication_values`, if any.

    `all_tables`, `schemas`, `tables` and `excluded` only describe its definition. To find out whether it
    publishes a table, use `covers_table` and `covers_heartbeat`, or `captured_tables.read` for other tables.
    """

    owner: str
    ours: bool
    all_tables: bool
    operations: Sequence[str]  # spelled as in the `publish` parameter
    via_root: bool
    schemas: Sequence[str]  # PostgreSQL 15
    tables: Sequence[Mapping[str, Any]]  # the members by name; empty unless asked for
    covers_table: bool  # by its name, by its schema, or through all of its partitions
    covers_heartbeat: bool
    row_filter: bool  # PostgreSQL 15: rows may be left out
    column_list: bool  # PostgreSQL 15: some columns are left out
    excluded: Mapping[str, str] = field(default_factory=dict)  # PostgreSQL 19: quoted names, by schema.table
    all_sequences: bool = False  # PostgreSQL 19

    def ending_exclusion(self, name: str, tables: Collection[str]) -> str:
        """Return the statement that removes `tables` (each schema.table) from the EXCEPT list.

        It needs a superuser. PostgreSQL can only replace the whole definition, so the statement repeats the
        remaining exceptions.
        """
        kept = [
            f"TABLE ONLY {quoted}" for table, quoted in sorted(self.excluded.items()) if table not in tables
        ]
        exceptions = f" EXCEPT ({', '.join(kept)})" if kept else ""
        sequences = ", ALL SEQUENCES" if self.all_sequences else ""
        return f"ALTER PUBLICATION {Identifier(name).as_string(None)} SET ALL TABLES{exceptions}{sequences}"


def count_used_slots(slots: Iterable[Slot]) -> int:
    """Return the number of slots that count against max_replication_slots."""
    return sum(not slot.of_repack for slot in slots)


def nearly_full(used: int, limit: int) -> bool:
    """Return whether over 80% of the slots or WAL senders are in use, or at most one is free."""
    return used > 0.8 * limit or used >= limit - 1


def absent_standbys(awaited: Iterable[str], slots: Iterable[Slot]) -> list[str]:
    """Return the entries of synchronized_standby_slots (`awaited`) that have no active physical slot."""
    attached = {slot.name for slot in slots if slot.kind == "physical" and slot.active}
    return [name for name in awaited if name and name not in attached]


def slot_of(row: Mapping[str, Any]) -> Slot:
    """Convert a row of the statement `read_slots`."""
    return Slot(**{**row, "sender": row["sender"] and Sender(**row["sender"])})


def read_slots(conn: Connection) -> dict[str, Slot]:
    """Return all replication slots on the server, keyed by name."""
    with conn.cursor(row_factory=dict_row) as cursor:
        return {row["name"]: slot_of(row) for row in cursor.execute(sql.get("read_slots"))}


def read_slot(conn: Connection, name: str) -> Slot | None:
    """Return the named slot, or None if it does not exist."""
    return read_slots(conn).get(name)


def read_transactions(conn: Connection) -> list[OpenTransaction]:
    """Read the server's transactions that have written or hold a snapshot, oldest first.

    Transactions are left out if the current role may not see their age.
    """
    visible = [
        transaction
        for transaction in read_rows(conn, OpenTransaction, "read_transactions")
        if transaction.seconds is not None
    ]
    return sorted(visible, key=lambda transaction: -(transaction.seconds or 0))


def read_writers(conn: Connection) -> list[OpenTransaction]:
    """Like `read_transactions`, but return only the transactions that have written data."""
    return [transaction for transaction in read_transactions(conn) if transaction.xid is not None]


@cache
def publication_statement(name: str, major: int) -> bytes:
    """Return a publication query for a PostgreSQL version, with its subquery placeholders filled in.

    `{entries}` selects the tables and schemas listed in publications, and `{exclusions}` their EXCEPT lists.
    `{published}` selects whether each table belongs to the publication given by the `publication` parameter.
    """
    parts = {
        "entries": SQL(sql.get("read_publication_entries", major)),
        "exclusions": SQL(sql.get("read_publication_exclusions", major)),
    }
    published = sql.compose("read_published_tables", **parts)
    return sql.compose(name, published=published, **parts).as_bytes(None)


def read_publication_rows(conn: Connection, kind: type[Row], statement: str, **values: object) -> list[Row]:
    """Like `read_rows`, but for a statement that is built by `publication_statement`."""
    with conn.cursor(row_factory=class_row(kind)) as cursor:
        return cursor.execute(publication_statement(statement, server_major(conn)), values).fetchall()


def publication_values(name: str | None, outbox: TableName | None, *, members: bool) -> dict[str, object]:
    """Return the parameters of the statement `read_publication`.

    With `members`, the statement takes an ACCESS SHARE lock on each member table that has a row filter.
    """
    schema, table = (outbox.schema, outbox.name) if outbox else ("", "")
    names = {"schema": schema, "table": table, "heartbeat": table and table + HEARTBEAT_SUFFIX}
    return {"publication": name, "members": members, **names}


def read_publication(
    conn: Connection, name: str | None, outbox: TableName | None = None
) -> Publication | None:
    """Read a publication, its members and its coverage of `outbox`. Return None if it does not exist."""
    statement = publication_statement("read_publication", server_major(conn))
    row = conn.execute(statement, publication_values(name, outbox, members=True)).fetchone()
    return Publication(**row[0]) if row else None


@dataclass(frozen=True, slots=True)
class Rights:
    """The attributes and rights of the role that creates the pipeline's objects."""

    role: str
    superuser: bool
    createrole: bool
    replication: bool
    create_in_database: bool
    owns_database: bool
    schema_exists: bool
    create_in_schema: bool
    owns_schema: bool
    rds_replication: bool | None = None  # whether the role is a member; None outside Amazon RDS
    server_major: int = 0
    monitors: bool = False  # it is a member of pg_read_all_stats, as pg_monitor is, or of pg_read_all_data
    provider: providers.Provider = providers.OWN_SERVER  # not read for a superuser, whom nothing restricts
    uses_tls: bool = False

    @property
    def only_monitors(self) -> bool:
        """Whether this looks like a monitoring role. Remedies must not advise giving it write privileges."""
        return self.monitors and not (self.createrole or self.create_in_database or self.owns_schema)

    def remedy(self, grant: str) -> str:
        """Return the remedy for a missing privilege, which is `grant` unless this is a monitoring role."""
        if self.only_monitors:
            return f"run the command as the pipeline's owner, because {self.role} is a monitoring role"
        return grant

    @property
    def replication_remedy(self) -> str:
        """The remedy if the role may not create, move or drop a slot."""
        role = quoted(self.role)
        return self.remedy(
            f"GRANT rds_replication TO {role}" if self.on_rds else f"ALTER ROLE {role} REPLICATION"
        )

    @property
    def on_rds(self) -> bool:
        """Whether replication is granted through membership in rds_replication, as on Amazon RDS."""
        return self.rds_replication is not None and not self.superuser

    @property
    def may_replicate(self) -> bool:
        return self.superuser or self.replication or self.rds_replication is True

    @property
    def may_create_replication_role(self) -> bool:
        """Whether the role is allowed to create a role with REPLICATION.

        Since PostgreSQL 16, a role with CREATEROLE can grant the attributes that it has itself. Earlier
        versions require a superuser. Managed services allow it to their administrators in every version.
        """
        if self.on_rds or not self.provider.has_superuser:
            return self.createrole
        return self.superuser or (self.server_major >= 16 and self.createrole and self.replication)


def read_rights(conn: Connection, schema: str) -> Rights:
    """Read the rights of the current role. Takes no lock."""
    (rights,) = read_rows(conn, Rights, "read_rights", schema=schema)
    provider = providers.OWN_SERVER if rights.superuser else providers.read(conn)
    return replace(
        rights, server_major=server_major(conn), provider=provider, uses_tls=conn.pgconn.ssl_in_use
    )
