"""Next steps shared by several rules."""

from __future__ import annotations

from typing import Final

from outbox_connectors.findings import NextStep
from outbox_pipeline.servers.catalog import OpenTransaction, Slot
from outbox_pipeline.servers.positions import APPLY, RECOVER, show_slot
from outbox_pipeline.servers.shell_commands import psql
from outbox_pipeline.watch.rules.quoting import quoted

RECREATE_TOPIC: Final = NextStep(
    "create the topic, then publish its events again from the table", (APPLY, RECOVER)
)
_PREPARED: Final = "SELECT * FROM pg_prepared_xacts WHERE gid = $1"
_SESSION: Final = "SELECT * FROM pg_stat_activity WHERE pid = $1"


def look_at(holder: OpenTransaction) -> NextStep:
    """Return a command that shows who owns an open transaction, with advice on ending the transaction.

    The command is read-only, because the operator must decide whether a rollback is safe. A rollback
    loses the session's work. For a prepared transaction, it may also undo one part of a distributed
    transaction whose other parts have committed.
    """
    if holder.prepared:
        return NextStep(
            "see who prepared it, and when. Let its transaction manager commit it or roll it back: a "
            "rollback by hand can undo one part of a distributed transaction whose other parts are committed",
            (psql(_PREPARED.replace("$1", quoted(holder.gid or ""))),),
        )
    return NextStep(
        "see which program owns the transaction. It ends when that program commits, rolls back or "
        f"disconnects. pg_terminate_backend({holder.pid}) rolls it back and ends the session: check with its "
        "owner first",
        (psql(_SESSION.replace("$1", str(holder.pid))),),
    )


def look_at_slot(slot: Slot) -> NextStep:
    """Return a read-only command that shows another application's slot, with advice on releasing its WAL."""
    return NextStep(
        "ask the slot's owner: it releases the WAL when its consumer continues. Dropping it loses what that "
        "consumer has not read",
        (show_slot(slot.name),),
    )


def look_at_connector(advice: str) -> NextStep:
    """Return the command that shows the state of the connector and its task, with this advice."""
    return NextStep(advice, ("outboxctl connectors status",))


def change_setting(name: str, value: str, advice: str) -> NextStep:
    """Return the command that changes a setting of the server without a restart, with this advice."""
    return NextStep(advice, (psql(f"ALTER SYSTEM SET {name} = {quoted(value)}", "SELECT pg_reload_conf()"),))
