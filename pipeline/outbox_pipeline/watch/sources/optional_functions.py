"""Find out which of PostgreSQL's administrative functions a session can call, and read the WAL's files.

A managed service may deny such a function, or fail it as unsupported. Only its own figure is then unknown.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any, Final

from psycopg import errors
from psycopg import sql as composed

from outbox_pipeline import sql
from outbox_pipeline.servers import Connection
from outbox_pipeline.watch.sources.sample import ARCHIVE_QUEUE, IDENTITY, WAL_POSITION

# figure -> its statement, and the function that the statement calls
_OF_SAMPLE: Final = {
    WAL_POSITION: ("watch_read_wal_position", "pg_current_wal_lsn()"),
    "checkpoint": ("watch_read_checkpoint", "pg_control_checkpoint()"),
    IDENTITY: ("watch_read_system_identifier", "pg_control_system()"),
}
_OF_FILES: Final = {
    "wal_dir_bytes": ("watch_read_wal_dir_bytes", "pg_ls_waldir()"),
    ARCHIVE_QUEUE: ("watch_read_unarchived_since", "pg_ls_archive_statusdir()"),
    "spill_file_bytes": ("watch_read_spill_file_bytes", "pg_ls_replslotdir(text)"),
}
_STATEMENTS: Final = {figure: name for figure, (name, _) in (_OF_SAMPLE | _OF_FILES).items()}
FUNCTIONS: Final = {figure: function for figure, (_, function) in (_OF_SAMPLE | _OF_FILES).items()}

_UNSUPPORTED: Final = (
    errors.FeatureNotSupported,
    errors.ObjectNotInPrerequisiteState,
    errors.InsufficientPrivilege,
    errors.UndefinedFunction,
    errors.RaiseException,
    errors.InternalError_,
)
# Too many files for the time limit, or a slot that was dropped meanwhile.
_PASSING: Final = (errors.QueryCanceled, errors.UndefinedObject, errors.UndefinedFile)


def expression(figure: str, unknown: Collection[str]) -> composed.Composable:
    """Return the SQL expression that reads a figure, which is NULL for one in `unknown`."""
    if figure in unknown:
        return composed.NULL
    return composed.SQL("({})").format(composed.SQL(sql.get(_STATEMENTS[figure])))


class OptionalFunctions:
    """The figures that one session cannot read. Its methods raise psycopg.Error for any other failure."""

    def __init__(self) -> None:
        self._denied = frozenset[str]()
        self._failing = frozenset[str]()

    @property
    def unknown(self) -> frozenset[str]:
        return self._denied | self._failing

    def probe(self, conn: Connection) -> None:
        """Try the functions of the sample's main statement in a new session."""
        ((denied,),) = conn.execute(sql.get("watch_find_denied"), {"functions": list(FUNCTIONS.values())})
        self._failing = frozenset()
        self.follow_privileges(denied)
        self._read(conn, _OF_SAMPLE)

    def follow_privileges(self, denied: Collection[str]) -> None:
        """Take a new result of the statement `watch_find_denied`."""
        self._denied = frozenset(figure for figure, function in FUNCTIONS.items() if function in denied)

    def read_files(self, conn: Connection) -> Mapping[str, Any]:
        """Read the figures that come from listing the server's folders. Those that are unknown are absent."""
        with suppress(*_PASSING):
            return self._read(conn, _OF_FILES)
        return {}

    def _read(self, conn: Connection, figures: Collection[str]) -> dict[str, Any]:
        """Read the figures in one statement. If it fails, find out which of them are to blame."""
        wanted = [figure for figure in figures if figure not in self.unknown]
        if not wanted:
            return {}

        columns = composed.SQL(", ").join(expression(figure, ()) for figure in wanted)
        try:
            (row,) = conn.execute(composed.SQL("SELECT {}").format(columns))
        except _UNSUPPORTED:
            if len(wanted) == 1:
                self._failing |= set(wanted)
                return {}
            return {name: value for figure in wanted for name, value in self._read(conn, [figure]).items()}
        return dict(zip(wanted, row, strict=True))
