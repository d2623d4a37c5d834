"""Read tables from a consistent snapshot, even if the tables are rewritten concurrently.

After REPACK (CONCURRENTLY), TRUNCATE or a rewriting ALTER TABLE, a table looks empty to an older snapshot
(PostgreSQL docs, "Concurrency Control", Caveats). VACUUM FULL and CLUSTER move its rows. Holding a lock on
the table would block these commands, but the application's writers would then queue up behind them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import wraps
from typing import Final, ParamSpec, Self, TypeVar

from psycopg import sql

from outbox_connectors.errors import Failed
from outbox_pipeline import sql as statements
from outbox_pipeline.servers import Connection

ATTEMPTS: Final = 4
Arguments = ParamSpec("Arguments")
Result = TypeVar("Result")


class TableRewritten(Failed):
    """A table was rewritten, so an earlier snapshot no longer shows its rows correctly."""


@contextmanager
def locked_snapshot(conn: Connection, tables: Collection[str]) -> Iterator[None]:
    """Run the block in a read-only transaction that locks the quoted `tables` before it takes its snapshot.

    The block should only run queries. If it has to wait for anything else, use an `ExportedSnapshot`.
    """
    with conn.transaction():
        conn.execute(statements.get("snapshot_begin"))
        _lock(conn, tables)
        yield


@dataclass(frozen=True, slots=True)
class ExportedSnapshot:
    """A snapshot that one session keeps open without locks, so that another session can read from it."""

    name: str
    tables: Collection[str]  # quoted
    files: Mapping[int, int]  # see `read_files`

    @classmethod
    def take(cls, keeper: Connection, reader: Connection, tables: Collection[str]) -> Self:
        """Take a snapshot while `reader` locks the tables. The snapshot is valid until `keeper` is closed."""
        keeper.autocommit = False
        keeper.execute(statements.get("snapshot_begin"))
        with reader.transaction():
            _lock(reader, tables)
            ((name, _),) = keeper.execute(statements.get("snapshot_export"))
            return cls(name, tables, read_files(reader, tables))

    @contextmanager
    def reading(self, conn: Connection) -> Iterator[None]:
        """Run the block in a transaction that imports this snapshot and locks the tables.

        Raises TableRewritten if a table has been rewritten, or has lost a partition, since `take`.
        """
        with locked_snapshot(conn, self.tables):
            conn.execute(statements.compose("snapshot_import", snapshot=self.name), prepare=False)
            if self.files.items() - read_files(conn, self.tables).items():
                raise TableRewritten(
                    "was rewritten or lost a partition while it was read",
                    where=f"table {' or '.join(self.tables)}".replace('"', ""),
                    remedy="run the command again after the table maintenance has finished",
                )
            yield


def repeated_after_rewrite(function: Callable[Arguments, Result]) -> Callable[Arguments, Result]:
    """Decorate a function so that it is retried after TableRewritten, up to ATTEMPTS calls in total."""

    @wraps(function)
    def repeat(*args: Arguments.args, **kwargs: Arguments.kwargs) -> Result:
        for _ in range(ATTEMPTS - 1):
            with suppress(TableRewritten):
                return function(*args, **kwargs)
        return function(*args, **kwargs)

    return repeat


def read_files(conn: Connection, tables: Collection[str]) -> dict[int, int]:
    """Return the file numbers of the quoted `tables` and their partitions, keyed by oid.

    A table's file number changes when the table is rewritten.
    """
    return dict(conn.execute(statements.get("snapshot_read_files"), {"tables": list(tables)}).fetchall())


def _lock(conn: Connection, tables: Collection[str]) -> None:
    names = sql.SQL(", ").join(map(sql.SQL, tables))
    conn.execute(statements.compose("snapshot_lock", tables=names), prepare=False)
