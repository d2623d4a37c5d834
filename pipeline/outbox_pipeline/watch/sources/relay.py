"""Read the relay's state from PostgreSQL for `outboxctl watch`.

The queries are sent in the same round trip as the other monitoring queries.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import psycopg
from psycopg import sql as composed

from outbox_pipeline import sql
from outbox_pipeline.servers.destination import UNROUTABLE
from outbox_pipeline.servers.outbox_shape import OutboxShape
from outbox_pipeline.servers.relay_names import RelayNames, stripe_of
from outbox_pipeline.watch.sources.sample import DEAD_LETTERS_COUNTED, RelaySample, StoredPublisher


class RelaySource:
    """Reads the relay's state from PostgreSQL, once in each monitoring round.

    The relay's tables may not exist, and a query on a missing table would fail. Each round therefore
    checks which tables exist, and the next round queries only those tables. As a result, a newly
    created table is first read one round after it is found.
    """

    def __init__(self, names: RelayNames) -> None:
        self._names = names
        self._parameters = {
            "schema": names.schema,
            "publisher": names.publisher,
            "settings": names.settings,
            "dead_letter": names.dead_letter,
            "index": names.index,
            "lock": names.lock,
        }
        self._known: tuple[str, ...] = ()  # statements whose tables exist and may be read
        self._sent: tuple[str, ...] = ()
        self._indexed, self._stripes = False, 0
        self._objects: psycopg.Cursor[Any] | None = None
        self._contents: dict[str, psycopg.Cursor[Any]] = {}

    def forget(self) -> None:
        """Forget which tables are readable, after one may have been dropped or a right revoked."""
        self._known = ()

    def send_objects(self, conn: psycopg.Connection[Any]) -> None:
        """Send the query that looks up the relay's tables and advisory locks in the system catalogs.

        The query succeeds even if the relay has not been set up.
        """
        self._objects = psycopg.Cursor(conn)
        self._objects.execute(sql.get("watch_relay_objects"), self._parameters, prepare=True)

    def send_contents(
        self, conn: psycopg.Connection[Any], shape: OutboxShape, *, trusted: bool, readable: bool
    ) -> None:
        """Send the queries that read the relay's tables and the oldest unpublished outbox row.

        If `trusted` is False, the tables are unsafe to read, so nothing is sent. For example, a table may
        have a row-security policy or may really be a view. Reading it would then run its owner's code with
        the current role's privileges.
        """
        self._sent = self._known if trusted else ()
        if not readable:
            self._sent = tuple(name for name in self._sent if name != "oldest")
        self._contents = {name: psycopg.Cursor(conn) for name in self._sent}
        for name, cursor in self._contents.items():
            cursor.execute(*self._statement(name, shape), prepare=True)

    def _statement(self, name: str, shape: OutboxShape) -> tuple[composed.Composed, Mapping[str, int] | None]:
        names = self._names
        places = {
            "publisher": names.qualified(names.publisher),
            "settings": names.qualified(names.settings),
            "dead_letter": names.qualified(names.dead_letter),
        }
        match name:
            case "publisher":
                return composed.SQL(sql.get("watch_publisher")).format(**places), None
            case "state":
                return composed.SQL(sql.get("watch_relay_state")).format(**places), None
            case "dead_letters":
                counts = composed.SQL(sql.get("watch_dead_letters")).format(unroutable=UNROUTABLE, **places)
                return counts, {"limit": DEAD_LETTERS_COUNTED}
        oldest = shape.statement(
            "watch_relay_oldest", rows=shape.rows(), stripe_of=stripe_of(self._stripes), **places
        )
        return oldest, {"stripes": self._stripes}

    def read(self, *, trusted: bool, readable: bool) -> tuple[RelaySample | None, bool]:
        """Build a sample of the relay's state from the results of the queries sent earlier.

        Returns (sample, again). `again` is True if the caller should take another sample immediately, because
        the set of tables to query has changed.
        """
        objects = first(self._objects)
        if objects is None:
            return None, False
        answers = {name: first(cursor) for name, cursor in self._contents.items()}
        state = answers.get("state") or {}
        rights = objects["readable"]
        self._indexed, self._stripes = bool(objects["stripe_of"]), state.get("stripes") or 0
        self._known = self._may_send(rights)
        wanted = set(self._known) if trusted else set()
        if not readable:
            wanted.discard("oldest")
        return self._sample(objects, answers, rights), wanted != set(self._sent)

    def _may_send(self, rights: Mapping[str, bool]) -> tuple[str, ...]:
        names = self._names
        found = ["publisher"] if rights.get(names.publisher) else []
        if rights.get(names.dead_letter):  # `recover` creates this table without a relay
            found.append("dead_letters")
        if rights.get(names.settings) and rights.get(names.dead_letter):
            found.append("state")
            if self._indexed and self._stripes:
                found.append("oldest")
        return tuple(found)

    def _sample(
        self, objects: Mapping[str, Any], answers: Mapping[str, Any], rights: Mapping[str, bool]
    ) -> RelaySample:
        stored, state = answers.get("publisher"), answers.get("state") or {}
        ages, counts = answers.get("oldest") or {}, answers.get("dead_letters") or {}
        return RelaySample(
            stored=StoredPublisher(stored["publisher"], stored["why"], stored["at"]) if stored else None,
            set_up=self._names.settings in rights,
            unreadable=tuple(sorted(name for name, may in rights.items() if not may)),
            pipeline=state.get("pipeline"),
            stripes=state.get("stripes"),
            workers=objects["workers"],
            held=frozenset(objects["held"]),
            switching=objects["switching"],
            switch_begun=bool(state.get("switch_begun")),
            dead_letters=counts.get("dead_letters"),
            dead_letter_ids=tuple(counts.get("ids", ())),
            unroutable=counts.get("unroutable"),
            blocking=counts.get("blocking"),
            oldest_seconds=_age(ages.get("oldest")),
            oldest_free_seconds=_age(ages.get("oldest_free")),
        )


def _age(seconds: float | None) -> float | None:
    return None if seconds is None else max(0.0, float(seconds))


def first(cursor: psycopg.Cursor[Any] | None) -> Any:
    """Return the first column of the cursor's first row, or None if there is no row."""
    if cursor is None or cursor.description is None:
        return None
    row: Sequence[Any] | None = cursor.fetchone()
    return row[0] if row else None
