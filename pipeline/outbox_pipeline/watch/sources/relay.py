"""Read the relay's state from PostgreSQL for `outboxctl watch`.

The queries are sent together with the other monitoring queries, in psycopg's pipeline mode.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import psycopg
from psycopg import sql as composed

from outbox_pipeline import sql
from outbox_pipeline.destinations.protocol import UNROUTABLE
from outbox_pipeline.servers.postgres.outbox_shape import OutboxShape
from outbox_pipeline.servers.state.publisher import parse_why
from outbox_pipeline.servers.state.relay_names import RelayNames, not_blocked, stripe_of
from outbox_pipeline.watch.sources.sample import DEAD_LETTERS_COUNTED, RelaySample, StoredPublisher

_OLDEST = "watch_relay_oldest"
_HISTORY = "watch_relay_oldest_published"
_GREATEST_AGE_SECONDS = 10_000 * 365 * 86_400.0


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
            "history_index": f"{names.history}_id",
        }
        self._known: tuple[str, ...] = ()  # statements whose tables exist and may be read
        self._stripes = 0
        self._objects: psycopg.Cursor[Any] | None = None
        self._contents: dict[str, psycopg.Cursor[Any]] = {}

    def forget(self) -> None:
        """Forget which tables are readable, because a table or a privilege may have been removed."""
        self._known = ()

    def send_objects(self, conn: psycopg.Connection[Any]) -> None:
        """Send the query that looks up the relay's tables and advisory locks in the system catalogs.

        The query succeeds even if the relay has not been set up.
        """
        self._objects = conn.cursor()
        self._objects.execute(sql.get("watch_relay_objects"), self._parameters, prepare=True)

    def send_contents(
        self, conn: psycopg.Connection[Any], shape: OutboxShape, *, trusted: bool, readable: bool
    ) -> None:
        """Send the queries that read the relay's tables and the oldest unpublished outbox row.

        If `trusted` is False, the tables are unsafe to read, so nothing is sent. For example, a table may
        have a row-security policy or may really be a view. Reading it would then run its owner's code with
        the current role's privileges. If `readable` is False, this role may not read the outbox, and the
        queries for the oldest rows of the outbox and the history are left out.
        """
        self._contents = {name: conn.cursor() for name in self._statements_to_send(trusted, readable)}
        for name, cursor in self._contents.items():
            cursor.execute(*self._statement(name, shape), prepare=True)

    def _statements_to_send(self, trusted: bool, readable: bool) -> list[str]:
        return [name for name in self._known if trusted and (readable or name not in (_OLDEST, _HISTORY))]

    def _statement(self, name: str, shape: OutboxShape) -> tuple[composed.Composed, Mapping[str, int] | None]:
        """Return the statement `name` for this outbox, and its parameters."""
        names = self._names
        places = {
            "publisher": names.qualified(names.publisher),
            "settings": names.qualified(names.settings),
            "dead_letter": names.qualified(names.dead_letter),
        }
        if name == _OLDEST:
            oldest = shape.statement(
                name, rows=shape.rows(), stripe_of=stripe_of(self._stripes), not_blocked=not_blocked(names)
            )
            return oldest, {"stripes": self._stripes}
        if name == _HISTORY:
            return sql.compose(name, history=names.qualified(names.history), id=shape.places()["id"]), None
        values = {"limit": DEAD_LETTERS_COUNTED} if name == "watch_dead_letters" else None
        return sql.compose(name, unroutable=UNROUTABLE, **places), values

    def read(self, *, trusted: bool, readable: bool) -> tuple[RelaySample | None, bool]:
        """Build a sample of the relay's state from the results of the queries sent earlier.

        Returns (sample, again). `again` is True if the caller should take another sample immediately, because
        the set of tables to query has changed. The sample is None if the catalog query gave no result.
        """
        objects = first(self._objects)
        if objects is None:
            return None, False

        answers = {name: first(cursor) or {} for name, cursor in self._contents.items()}
        stored, ages = answers.get("watch_publisher"), answers.get(_OLDEST, {})
        counts, rights = answers.get("watch_dead_letters", {}), objects["readable"]
        sample = RelaySample(
            stored=_stored_publisher(stored) if stored else None,
            set_up=self._names.settings in rights,
            unreadable=tuple(sorted(name for name, may_read in rights.items() if not may_read)),
            workers=objects["workers"],
            held=frozenset(objects["held"]),
            switching=objects["switching"],
            backlog_known=bool(ages),
            oldest_seconds=age(ages.get("oldest")),
            oldest_free_seconds=age(ages.get("oldest_free")),
            oldest_free_position=ages.get("oldest_free_position"),
            history_seconds=age(answers.get(_HISTORY, {}).get("oldest")),
            dead_letters=counts.get("dead_letters"),
            dead_letter_ids=tuple(counts.get("ids", ())),
            unroutable=counts.get("unroutable"),
            blocking=counts.get("blocking"),
            **answers.get("watch_relay_state", {}),
        )

        # Remember which queries the next round can run.
        self._stripes = sample.stripes or 0
        self._known = self._possible_statements(rights, indexed=objects["indexed"])
        if objects["history_indexed"]:
            self._known += (_HISTORY,)
        return sample, self._statements_to_send(trusted, readable) != list(self._contents)

    def _possible_statements(self, rights: Mapping[str, bool], *, indexed: bool) -> tuple[str, ...]:
        """Return the names of the statements whose tables exist and are readable.

        `rights` maps each existing table to whether this role may read it. The query for the oldest
        unpublished row is included only if the outbox has the relay's index (`indexed`) and the number of
        stripes is known.
        """
        names = self._names
        statement_names = ["watch_publisher"] if rights.get(names.publisher) else []
        if rights.get(names.dead_letter):  # `recover` creates this table without a relay
            statement_names.append("watch_dead_letters")
        if rights.get(names.settings) and rights.get(names.dead_letter):
            statement_names.append("watch_relay_state")
            if indexed and self._stripes:
                statement_names.append(_OLDEST)
        return tuple(statement_names)


def age(seconds: float | None) -> float | None:
    """Clamp an age returned by a query, so that a timestamp in the future has an age of 0.

    The age is finite even for a row that occurred at `-infinity`.
    """
    return None if seconds is None else min(max(0.0, float(seconds)), _GREATEST_AGE_SECONDS)


def first(cursor: psycopg.Cursor[Any] | None) -> Any:
    """Return the first column of the cursor's first row, or None if there is no row."""
    if cursor is None or cursor.description is None:
        return None
    row: Sequence[Any] | None = cursor.fetchone()
    return row[0] if row else None


def _stored_publisher(row: dict[str, Any]) -> StoredPublisher:
    why, detail = parse_why(str(row["why"]))
    return StoredPublisher(row["publisher"], why, row["at"], detail)
