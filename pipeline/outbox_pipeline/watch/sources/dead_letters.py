"""Count the dead letters of the watched consumer groups, if their inboxes are in the pipeline's database."""

from __future__ import annotations

import time
from collections.abc import Sequence
from math import inf
from typing import Final

from psycopg import errors

from outbox_connectors.errors import Refused
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.postgres import inboxes
from outbox_pipeline.watch.sources.sample import DEAD_LETTERS_COUNTED, GroupDeadLetters

TIME_SHARE: Final = 0.01  # the share of the time that may go into counting, which scans the catalog
# These errors leave the session usable: a revoked privilege, a dropped or locked table, a time-out.
_FAILED_READS: Final = (errors.ProgrammingError, errors.LockNotAvailable, errors.QueryCanceled, Refused)


class DeadLetterSource:
    """Counts the dead letters when that is due, and otherwise returns the last result."""

    def __init__(self, groups: Sequence[str]) -> None:
        self._groups = groups
        self._latest = GroupDeadLetters()
        self._due_at = -inf

    def look(self, conn: Connection) -> GroupDeadLetters:
        """Return the dead letters of the groups. Raises psycopg.Error if the connection fails."""
        began = time.monotonic()
        if self._groups and began >= self._due_at:
            self._latest = self._count(conn)
            self._due_at = began + min(60.0, (time.monotonic() - began) / TIME_SHARE)
        return self._latest

    def _count(self, conn: Connection) -> GroupDeadLetters:
        counts, problem = [], ""
        try:
            found = inboxes.find(conn)
        except _FAILED_READS as error:
            return GroupDeadLetters(problem=" ".join(str(error).split()))

        for inbox in found:
            if not (inbox.uses_schema and inbox.may_count):
                problem = f"this role may not read {inbox.dead_letters}"
                continue
            try:
                counts += inboxes.count_dead_letters(conn, inbox, self._groups, DEAD_LETTERS_COUNTED)
            except _FAILED_READS as error:
                reason = error.problem if isinstance(error, Refused) else " ".join(str(error).split())
                problem = f"{inbox.dead_letters} cannot be read ({reason})"
        return GroupDeadLetters(tuple(counts), problem)
