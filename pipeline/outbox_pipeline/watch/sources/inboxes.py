"""Read the dead letters and positions of watched groups with an inbox in the pipeline's database."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from math import inf
from typing import Final

from psycopg import errors
from psycopg.sql import Identifier

from outbox_connectors.errors import Refused
from outbox_connectors.shared.text.shell import outboxctl, sentence
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.postgres import inboxes, trust
from outbox_pipeline.servers.postgres.inboxes import ConsumerDeadLetters, InboxAccess, SavedPosition
from outbox_pipeline.watch.sources.sample import DEAD_LETTERS_COUNTED, GroupDeadLetters, GroupPositions

TIME_SHARE: Final = 0.01  # the share of the time that may go into counting, which scans the catalog
# These errors leave the session usable: a revoked privilege, a dropped or locked table, a time-out.
_FAILED_READS: Final = (errors.ProgrammingError, errors.LockNotAvailable, errors.QueryCanceled)
_GRANT: Final = sentence("{} or relay --init grants that to the roles in watch.roles", outboxctl("apply"))
_TRUST: Final = "to trust the application's role, set outbox.owner to it, or make it the owner of the schema"


class InboxSource:
    """Reads the positions for each sample. Counts the dead letters only when that is due."""

    def __init__(self, groups: Sequence[str]) -> None:
        self._groups = groups
        self._latest = GroupDeadLetters()
        self._due_at = -inf

    def count_dead_letters(self, conn: Connection) -> GroupDeadLetters:
        """Return the dead letters of the groups. Raises psycopg.Error if the connection fails."""
        began = time.monotonic()
        if self._groups and began >= self._due_at:
            self._latest = self._count(conn)
            self._due_at = began + min(60.0, (time.monotonic() - began) / TIME_SHARE)
        return self._latest

    def read_positions(self, conn: Connection) -> GroupPositions:
        """Return the positions in the inboxes that the last count has found. Errors are as for that count."""
        saved: list[SavedPosition] = []
        problem = ""
        for inbox in {one.inbox for one in self._latest.consumers if one.inbox.has_progress}:
            if not inbox.may_read_progress:
                problem = f"{inbox.positions} may not be read by this role; {_GRANT}"
                continue
            try:
                saved += inboxes.read_positions(conn, inbox, self._groups)
            except (Refused, *_FAILED_READS) as error:
                problem = f"{inbox.positions} cannot be read: {' '.join(str(error).split())}"
        return GroupPositions(tuple(saved), problem)

    def _count(self, conn: Connection) -> GroupDeadLetters:
        counts, problem = [], ""
        try:
            found = inboxes.find(conn)
        except _FAILED_READS as error:
            return GroupDeadLetters(problem=f"the catalog cannot be read: {' '.join(str(error).split())}")

        for inbox in found:
            try:
                counts += self._count_in(conn, inbox)
            except Refused as error:
                problem = f"{inbox.dead_letters} {error.problem}; {error.remedy}"
            except _FAILED_READS as error:
                problem = f"{inbox.dead_letters} cannot be read: {' '.join(str(error).split())}"
        return GroupDeadLetters(tuple(counts), problem)

    def _count_in(self, conn: Connection, inbox: InboxAccess) -> list[ConsumerDeadLetters]:
        if not (inbox.uses_schema and inbox.may_count):
            raise Refused("may not be read by this role", remedy=str(_GRANT))
        try:
            counts = inboxes.count_dead_letters(conn, inbox, self._groups, DEAD_LETTERS_COUNTED)
            if inbox.may_read_progress:
                count = partial(inboxes.count_incompatible, conn, inbox, limit=DEAD_LETTERS_COUNTED)
                counts = [replace(one, incompatible=count(one.consumer)) for one in counts]
        except Refused as error:
            raise Refused(error.problem, remedy=_TRUST) from error

        # `outboxctl dead-letters` reads no definition file, so it does not trust `outbox.owner`.
        table = Identifier(inbox.schema, inbox.dead_letters.name).as_string(conn)
        if any(one.count for one in counts) and trust.find_untrusted(conn, [table]):
            return [replace(one, inbox=replace(inbox, may_list=False)) for one in counts]
        return counts
