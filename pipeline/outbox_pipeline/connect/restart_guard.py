"""Refuse to restart a connector while a restart could make Debezium lose rows.

One cause is `slot.drop.on.stop=true`, with which a task drops its slot whenever it stops.

The other is a Debezium bug (dbz#76). When two transactions overlap, the COMMIT of one can have the same WAL
position as a row of the other. If Debezium restarts from that position, it can mistake that row for the last
one it delivered. It then silently skips the row and all earlier rows of the same transaction.

The risk depends on the kind of entry that the stored offset points to (measured on PostgreSQL 18):

- BEGIN: Debezium 3.6.1 and 3.7.0 can lose rows of the transaction that begins there.
- COMMIT: Debezium 3.6.1 can lose rows of another transaction that is still open. 3.7.0 loses nothing.
- INSERT or MESSAGE: nothing was lost. Others report a loss at a transactional MESSAGE (dbz#2901), which we
  have not reproduced. The connector that `apply` creates publishes no logical messages.

A running connector moves on to a safe offset by itself. For a stopped or stuck connector, `step_back`
computes a safe offset.

The check runs once, just before the restart, so it misses an offset that Connect stores in between. Pausing a
connector needs no check, because the task keeps its connection and its position.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import psycopg

from outbox_connectors.connector.config_view import View
from outbox_connectors.connector.versions import FIXES_COMMIT_OFFSETS, Version
from outbox_connectors.errors import Failed, Refused
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.connect.client import ConnectClient, SourceOffset
from outbox_pipeline.connect.transport import NotOffered
from outbox_pipeline.servers.postgres import catalog, lsn
from outbox_pipeline.servers.postgres.catalog import OpenTransaction
from outbox_pipeline.servers.postgres.positions import publication_of

DROPS_SLOT = "with slot.drop.on.stop=true the task drops its slot whenever it stops"


def risky_types(debezium: Version | None) -> frozenset[str]:
    """Return the types of WAL message at which this Debezium version cannot safely resume.

    If the message at the stored offset has one of the returned types, a restart can lose rows. If the version
    is unknown (None), both BEGIN and COMMIT are returned.
    """
    if debezium is not None and debezium >= FIXES_COMMIT_OFFSETS:
        return frozenset({"BEGIN"})
    return frozenset({"BEGIN", "COMMIT"})


def step_back(offset: SourceOffset) -> int | None:
    """Return a WAL position from which Debezium can resume safely: one byte before `offset`.

    Debezium can skip rows if it resumes exactly where a row's WAL entry starts. WAL entries start at
    multiples of eight bytes, so none starts at the returned position. Returns None if `offset` contains no
    position.
    """
    return None if offset.resume_at is None else offset.resume_at - 1


def read_open_transactions(
    conn: psycopg.Connection[Any], publication: str | None
) -> tuple[OpenTransaction, ...]:
    """Find the open or prepared transactions that have written to a published table, oldest first.

    If `publication` is None, all tables are considered. Reads pg_locks and pg_stat_activity in one statement,
    and locks no table. A role without pg_read_all_stats sees these transactions too, but cannot read their
    application name or age.
    """
    return tuple(
        catalog.read_publication_rows(
            conn, OpenTransaction, "read_open_outbox_transactions", publication=publication
        )
    )


def reason_to_wait(
    offset: SourceOffset | None, debezium: Version | None, transactions: Sequence[OpenTransaction]
) -> str:
    """Explain why restarting the connector now could lose rows, or return "" if it is safe. No I/O."""
    if offset is None or offset.message_type not in risky_types(debezium):
        return ""
    if offset.message_type == "BEGIN":
        return "rows could be lost: the stored offset is the BEGIN of an undelivered transaction"
    if not transactions:
        return ""
    more = f" and {len(transactions) - 1} more" if len(transactions) > 1 else ""
    return (
        f"rows could be lost: the stored offset points to a {offset.message_type}, and a restart from there "
        f"can skip rows of an outbox transaction that is still open: {transactions[0]}{more}"
    )


def protect(
    client: ConnectClient, name: str, action: str, database: Callable[[str], psycopg.Connection[Any]]
) -> None:
    """Raise Refused if stopping or restarting the connector's task now could lose rows.

    `database` opens a connection, given a database name, and is called only if open transactions need to be
    checked. Changes nothing.
    """
    protect_slot(client, name, action)
    protect_offset(client, name, action, database)


def drops_slot(config: Mapping[str, str] | None) -> bool:
    """Return whether a connector drops its slot whenever its task stops."""
    return (config or {}).get("slot.drop.on.stop", "").strip().lower() == "true"


def protect_slot(client: ConnectClient, name: str, action: str) -> None:
    """Raise Refused if stopping the connector's task would drop its slot (`slot.drop.on.stop=true`)."""
    config = client.config(name) or {}
    status = client.status(name) if drops_slot(config) else None
    if status is not None and status.tasks:
        raise Refused(
            f"{action} of connector {name} refused, rows could be lost: {DROPS_SLOT}",
            remedy=f"{outboxctl('recover')}  # fixes this setting and publishes the rows written meanwhile"
            if View(config).is_for_outbox
            else "plan a new snapshot: even changing this setting stops the task once",
        )


def protect_offset(
    client: ConnectClient, name: str, action: str, database: Callable[[str], psycopg.Connection[Any]]
) -> None:
    """Raise Refused if the connector could skip rows when it restarts from its stored offset.

    The worker may be unable to report the offset. The restart is then allowed only if no open transaction has
    written to a published table and `provide.transaction.metadata` is off.
    """
    try:
        offset = client.offsets(name)
    except (NotOffered, Failed):
        # Wrong Kafka credentials can make this request fail. That must not block the update that fixes them.
        _protect_unknown_offset(client.config(name) or {}, f"{action} of connector {name}", database)
        return

    debezium = read_running_version(client, name)
    if offset is None or offset.message_type not in risky_types(debezium):
        return

    # Query PostgreSQL only if the offset alone does not already make the restart unsafe.
    reason = reason_to_wait(offset, debezium, ())
    if not reason:
        config = client.config(name) or {}
        with database(config.get("database.dbname", "")) as conn:
            transactions = read_open_transactions(conn, publication_of(config))
        reason = reason_to_wait(offset, debezium, transactions)

    if reason:
        status = client.status(name)
        stopped = status is not None and status.stopped
        raise Refused(
            f"{action} of connector {name} refused, {reason}", remedy=remedy(name, offset, stopped=stopped)
        )


def _protect_unknown_offset(
    config: Mapping[str, str], action: str, database: Callable[[str], psycopg.Connection[Any]]
) -> None:
    refused = f"{action} refused, rows could be lost: its stored offset cannot be read"
    if View(config).true("provide.transaction.metadata"):
        raise Refused(
            f"{refused}, and with provide.transaction.metadata it may be the BEGIN of a transaction",
            remedy="--force skips this check",
        )

    with database(config.get("database.dbname", "")) as conn:
        transactions = read_open_transactions(conn, publication_of(config))
    if transactions:
        raise Refused(
            f"{refused}, and a transaction is still open: {transactions[0]}",
            remedy="retry after that transaction has finished; --force skips this check",
        )


def read_running_version(client: ConnectClient, name: str) -> Version | None:
    """Return the Debezium version that the connector runs.

    Kafka Connect reports this only from version 4.1 on. For older workers, returns the newest Debezium
    version that is installed, or None if Debezium is not installed.
    """
    status = client.status(name)
    if status is not None and status.version:
        return Version.parse(status.version)
    return client.debezium_version()


def remedy(name: str, offset: SourceOffset, *, stopped: bool) -> str:
    """Return advice for the user when restarting the connector from `offset` could lose rows. No I/O."""
    position = step_back(offset)
    if position is None:
        return "--force skips this check"

    set_offset = outboxctl("connectors offsets set {} {} --yes", lsn.text(position), name)
    back = f"{set_offset} && {outboxctl('connectors resume {}', name)}"
    if stopped:
        why = "Debezium can skip rows only if it resumes exactly at a row, and no row begins at that byte"
        return f"{back}  # resumes one byte before the stored offset; no row is skipped or repeated. {why}"
    return (
        "wait until the stored offset has advanced and repeat the command; if the offset does not advance: "
        f"{outboxctl('connectors stop {} --force', name)} && {back}"
    )
