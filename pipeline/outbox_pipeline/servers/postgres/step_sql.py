"""Build the transactions of printed steps, which an operator may run later and as a superuser.

A step must not run code that another role controls. So its checks read only the catalogs, and never query or
plan a statement on a user's table.

A step must not abort the application's transactions either. PostgreSQL aborts the session that finds a
deadlock, and a session searches for one after it has waited for deadlock_timeout. So a step never waits that
long while it holds a lock. It takes its locks first, and fails if it would have to wait afterwards.

The functions return SQL for `shell_commands.psql` or `script`. Table names must be qualified and quoted.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, LiteralString

from psycopg import sql

from outbox_pipeline import sql as statements
from outbox_pipeline.servers.plan import dollar_quote, on_one_line, quoted

SEARCH_PATH: Final = "search_path = pg_catalog"  # other schemas may have functions that shadow built-in ones
VIA_ROOT: Final = "publish_via_partition_root = true"


def without_waiting(*changes: str) -> str:
    """Return a transaction that fails if it has to wait for a lock."""
    return "; ".join(("SET LOCAL lock_timeout = 1", *changes))


def with_one_lock(first: str, *others: str, wait_seconds: int = 1) -> str:
    """Return a transaction in which only `first` may wait. It must need only one lock.

    Writers queue behind the statement while it waits, if its lock conflicts with theirs.
    """
    waiting = f"SET LOCAL lock_timeout = {wait_seconds * 1000}; {first}"
    return f"{waiting}; {without_waiting(*others)}" if others else waiting


def with_several_locks(first: Iterable[str], *others: str) -> str:
    """Return a transaction in which only the statements of `first` may wait, for half a second in total."""
    limit = _do(f"BEGIN PERFORM {_query('step_limit_time').removeprefix('SELECT ')}; END")
    as_one_statement = _do(f"BEGIN {'; '.join(first)}; END")  # the limit applies to each statement
    waiting = f"{limit}; {as_one_statement}"
    return f"{waiting}; SET LOCAL statement_timeout = 0; {without_waiting(*others)}" if others else waiting


def altering(table: str, *changes: str) -> str:
    """Return a transaction for changes that may evaluate a table's indexes, constraints or partition key.

    The transaction fails, and reports which role can run it, if another role controls any of that code.
    """
    return _after_checks([table], ["step_find_foreign_code"], changes)


def writing(tables: Sequence[str], *changes: str) -> str:
    """Like `altering`, but for changes to rows. It also fails if another role owns one of the tables."""
    return _after_checks(tables, ["step_find_other_owner", "step_find_foreign_code"], changes)


def write_check(tables: Iterable[str]) -> str:
    """Return a statement that fails if a publication makes UPDATE or DELETE fail on one of the tables.

    Run it in the same transaction as a change to a replica identity or a publication, so that a harmful
    change is rolled back. It also covers partitions and child tables, and needs no privilege on the tables.
    """
    return _fail_on(_query("step_find_rejected_writes", tables))


def fail_if(condition: str, message: LiteralString) -> str:
    """Return a statement that raises `message` if the SQL `condition` is true when the user runs it."""
    # ASSERT is not used, because the setting plpgsql.check_asserts can disable it.
    return _do(f"BEGIN IF {condition} THEN RAISE '{message}'; END IF; END")


def create_publication(name: str, tables: Iterable[str], options: Sequence[str]) -> str:
    """Return a CREATE PUBLICATION statement. Each of the `options` has the form `name = value`."""
    statement = f"CREATE PUBLICATION {quoted(name)}"
    if listed := ", ".join(tables):
        statement += f" FOR TABLE {listed}"
    return f"{statement} WITH ({', '.join(options)})" if options else statement


def script(transaction: str) -> str:
    """Return a transaction as SQL that the user can run in any client, without changing its session."""
    return f"BEGIN; SET LOCAL {SEARCH_PATH}; {transaction}; COMMIT"


def _after_checks(tables: Sequence[str], queries: Sequence[str], changes: Sequence[str]) -> str:
    checks = (_fail_on(_query(name, tables)) for name in queries)
    transaction = with_several_locks([f"LOCK TABLE {', '.join(tables)}"], *checks, *changes)
    # At another level, the checks would miss what was committed while the step waited for its lock.
    return f"SET TRANSACTION ISOLATION LEVEL READ COMMITTED; {transaction}"


def _query(name: str, tables: Iterable[str] = ()) -> str:
    """Return a query on one line. The names are added last, because their white space must be kept."""
    text = on_one_line([sql.SQL(statements.get(name))]).replace("( ", "(").replace(" )", ")")
    return text.format(names=", ".join(sql.quote(table).strip() for table in tables))


def _fail_on(query: str) -> str:
    """Return a statement that raises the text in the query's first row, if there is a row."""
    raise_it = "RAISE object_not_in_prerequisite_state USING MESSAGE = why"
    return _do(f"DECLARE why text; BEGIN FOR why IN {query} LOOP {raise_it}; END LOOP; END")


def _do(block: str) -> str:
    quote = dollar_quote(block)
    return f"DO {quote}{block}{quote}"
