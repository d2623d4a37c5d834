"""Next steps shared by several rules: a read-only command, and advice on how to resolve the problem."""

from __future__ import annotations

from typing import Final

from outbox_pipeline.servers.shell_commands import psql
from outbox_pipeline.watch.rules.quoting import quoted
from outbox_pipeline.watch.sources.sample import Holder, Slot

_PREPARED: Final = "SELECT * FROM pg_prepared_xacts WHERE gid = $1"
_SESSION: Final = "SELECT * FROM pg_stat_activity WHERE pid = $1"
_SLOT: Final = "SELECT * FROM pg_replication_slots WHERE slot_name = $1"


def look_at(holder: Holder) -> str:
    """Return a command that shows who owns an open transaction, with advice on ending the transaction.

    The command is read-only, because the operator must decide whether a rollback is safe. A rollback
    loses the session's work. For a prepared transaction, it may also undo one part of a distributed
    transaction whose other parts have committed.
    """
    if holder.kind == "prepared":
        return (
            f"{psql(_PREPARED.replace('$1', quoted(holder.gid or '')))}  # shows who prepared it, and when. "
            "Let its transaction manager commit it or roll it back: a rollback by hand can undo one part of "
            "a distributed transaction whose other parts are committed"
        )
    return (
        f"{psql(_SESSION.replace('$1', str(holder.pid)))}  # shows which program owns the transaction. "
        "The transaction ends when that program commits, rolls back or disconnects. "
        f"pg_terminate_backend({holder.pid}) rolls it back and "
        "ends the session: check with its owner first"
    )


def look_at_slot(slot: Slot) -> str:
    """Return a command that shows another application's slot, with advice on how to release its WAL.

    The command is read-only.
    """
    return (
        psql(_SLOT.replace("$1", quoted(slot.name)))
        + "  # ask its owner: the slot releases the WAL when its consumer continues. Dropping it loses what "
        "that consumer has not read"
    )
