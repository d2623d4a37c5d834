"""Build the next steps that several rules share, and quote their SQL statements."""

from __future__ import annotations

from typing import Final

from psycopg import sql

from outbox_connectors.findings import NextStep
from outbox_connectors.shared.text.shell import Command, outboxctl
from outbox_pipeline.servers.plan import APPLY
from outbox_pipeline.servers.postgres import lsn, providers, shard_layout, step_sql
from outbox_pipeline.servers.postgres.catalog import OpenTransaction, Slot
from outbox_pipeline.servers.postgres.positions import RECOVER, show_slot
from outbox_pipeline.servers.postgres.shell_commands import psql
from outbox_pipeline.watch.sources.sample import ServerSample, WatchedNames

RECREATE_TOPIC: Final = NextStep(
    "create the topic, then republish its events from the outbox table", (APPLY, RECOVER)
)
SPEED_UP: Final = NextStep("pause bulk writes, or make the slot's consumer faster. A restart will not help")
_PREPARED: Final = "SELECT * FROM pg_prepared_xacts WHERE gid = $1"
_SESSION: Final = "SELECT * FROM pg_stat_activity WHERE pid = $1"
_DROP_ON_STANDBY: Final = (
    "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots "
    "WHERE slot_name = {} AND restart_lsn {} AND NOT active AND pg_is_in_recovery()"
)
_EXCEEDS_LIMIT: Final = (
    "EXISTS (SELECT FROM pg_replication_slots WHERE wal_status IN ('reserved', 'extended') "
    "AND {} - restart_lsn > pg_size_bytes({}))"
)
# The categories R and T of pg_get_keywords(), which need quotes to name a schema, table or publication.
_RESERVED_WORDS = """
all analyse analyze and any array as asc asymmetric authorization binary both case cast check collate
collation column concurrently constraint create cross current_catalog current_date current_role
current_schema current_time current_timestamp current_user default deferrable desc distinct do else end
except false fetch for foreign freeze from full grant group having ilike in initially inner intersect into
is isnull join lateral leading left like limit localtime localtimestamp natural not notnull null offset on
only or order outer overlaps placing primary references returning right select session_user similar some
symmetric system_user table tablesample then to trailing true union unique user using variadic verbose when
where window with
"""


def look_at(holder: OpenTransaction) -> NextStep:
    """Return a command that shows who owns an open transaction, with advice on ending the transaction.

    The command is read-only, because the operator must decide whether a rollback is safe. A rollback
    loses the session's work. For a prepared transaction, it may also undo one part of a distributed
    transaction whose other parts have committed.
    """
    if holder.prepared:
        return NextStep(
            "check who prepared the transaction, and when. Let its transaction manager commit it or roll "
            "it back. A manual rollback can undo one part of a distributed transaction after the other "
            "parts have committed",
            (psql(_PREPARED.replace("$1", quoted(holder.gid or ""))),),
        )
    return NextStep(
        "find out which program owns the transaction. The transaction ends when that program commits, "
        "rolls back or disconnects. pg_terminate_backend rolls it back and closes the session. Before "
        "you terminate the session, check with its owner, and confirm that this command still shows the "
        "same transaction",
        (psql(_SESSION.replace("$1", str(holder.pid))),),
    )


def look_at_slot(slot: Slot) -> NextStep:
    """Return a read-only command that shows another application's slot, with advice on releasing its WAL."""
    if slot.kind == "physical":
        reader, loss = "standby or backup", "a standby may then have to be rebuilt"
    else:
        reader, loss = "reader", "any unread changes are then lost"
    return NextStep(
        f"ask the slot's owner to get its {reader} running again. Drop the slot only if the owner agrees, "
        f"because {loss}",
        (show_slot(slot.name),),
    )


def look_at_connector(advice: str) -> NextStep:
    """Return a next step with `advice` and the command that shows the connector's status."""
    return NextStep(advice, (outboxctl("connectors status"),))


def change_setting(server: ServerSample, name: str, value: str, advice: str) -> NextStep:
    """Return a next step with `advice` and a command that changes a server setting without a restart.

    On a managed service, the step says where to change it instead.
    """
    if not server.provider.has_superuser:
        return NextStep(f"{advice}. To do so, {server.provider.how_to_set(name, value)}")
    return NextStep(advice, (psql(f"ALTER SYSTEM SET {name} = {quoted(value)}", "SELECT pg_reload_conf()"),))


def limit_wal(server: ServerSample, value: str, advice: str) -> NextStep:
    """Return the command that sets max_slot_wal_keep_size to `value`, a size with its unit.

    The command first checks the slots. If a usable slot retains more WAL than `value`, the command fails and
    changes nothing.
    """
    if not server.provider.has_superuser:
        step = change_setting(server, providers.WAL_LIMIT, value, advice)
        return NextStep(f"{step.advice}. First check that no slot keeps more by now", (outboxctl("slots"),))

    wal_end = "pg_last_wal_replay_lsn()" if server.in_recovery else "pg_current_wal_lsn()"
    # ALTER SYSTEM cannot be made conditional, so this check raises an error that stops psql first.
    check = step_sql.fail_if(_EXCEEDS_LIMIT.format(wal_end, quoted(value)), "a slot keeps more by now")
    change = f"ALTER SYSTEM SET max_slot_wal_keep_size = {quoted(value)}"
    return NextStep(advice, (psql(check, change, "SELECT pg_reload_conf()", stop_on_error=True),))


def drop_on_standby(slot: Slot) -> Command:
    """Return a command that drops a standby's slot only if the slot is still inactive and unchanged."""
    restart = "IS NULL" if slot.restart_lsn is None else f"= {quoted(lsn.text(slot.restart_lsn))}"
    return psql(_DROP_ON_STANDBY.format(quoted(slot.name), restart))


def quoted(text: str) -> str:
    """Quote a value for a SQL statement that is shown to the user."""
    return sql.Literal(text).as_string(None).strip()


def identifier(name: str) -> str:
    """Quote an SQL identifier if necessary."""
    plain = (
        name.isascii() and name.replace("_", "a").isalnum() and name == name.lower() and not name[0].isdigit()
    )
    return name if plain and name not in _RESERVED_WORDS.split() else '"' + name.replace('"', '""') + '"'


def table(name: str) -> str:
    """Quote `schema.table` for a SQL statement that is shown to the user."""
    schema, _, relation = name.partition(".")
    return f"{identifier(schema)}.{identifier(relation)}"


def add_table(names: WatchedNames) -> str:
    """Return the SQL statement that adds the outbox table to the publication."""
    row_filter = shard_layout.where(names.shard, names.key_column).as_string(None)
    return f"ALTER PUBLICATION {identifier(names.publication)} ADD TABLE {table(names.table)}{row_filter}"


def change_publication(names: WatchedNames, *statements: str) -> Command:
    """Return the command that runs `statements`, and rolls them back if writes to the outbox would fail."""
    check = step_sql.write_check([table(names.table)])
    # The lock of ALTER PUBLICATION blocks no writer, and only a longer wait cancels an autovacuum.
    return psql(step_sql.with_one_lock(*statements, check, wait_seconds=10), writes=True)


def set_logged(names: WatchedNames, *statements: str) -> Command:
    """Return the command that makes the outbox a logged table, and then runs `statements`."""
    name = table(names.table)
    change = f"ALTER TABLE {name} SET LOGGED"  # rebuilds the indexes, and so evaluates their expressions
    return psql(step_sql.altering(name, change, *statements, step_sql.write_check([name])), writes=True)
