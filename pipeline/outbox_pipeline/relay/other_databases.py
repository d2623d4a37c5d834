"""Notice when the relays of two databases, such as production and a physical copy, publish one pipeline.

A physical copy has the identity of its source (see `servers.state.origin`), but it runs in another server
process. This module therefore identifies a database by its oid and its server's start time. That id does not
depend on the address, and changes with every restart or failover. A relay stores the id in the database, and
its workers keep writing it to the progress topic.

If the stored id is not this database's id, and a relay is still writing it, this database is a copy. The
original can never meet that condition: a stored id is either its own, or that of a server that has stopped.

In all other cases, a copy looks like the original after a restart, or like the new primary after a failover.
Both relays then publish, and both report the other one.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from threading import Event, Thread
from typing import Final

import psycopg

from outbox_connectors.definition import Definition
from outbox_connectors.errors import OutboxError, Refused
from outbox_connectors.shared.service import backoff
from outbox_connectors.shared.text.formatting import OnProgress
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline import sql as statements
from outbox_pipeline.connect.source_database import GUIDE
from outbox_pipeline.destinations import destination_of
from outbox_pipeline.destinations.protocol import ProgressRecord
from outbox_pipeline.servers import Connection, postgres
from outbox_pipeline.servers.state.relay_names import relay_names

APPLICATION_NAME: Final = "outboxctl copy check"
OTHER_RELAY_SECONDS: Final = 4.0  # a running relay writes its records more often, even if it is idle
CHECK_SECONDS: Final = 10.0  # between two checks; the records that a check reads cover a longer time


def read_ids(conn: Connection, definition: Definition) -> tuple[int, int | None]:
    """Return the id of this database, and the id that is stored in it."""
    names = relay_names(definition)
    places = {"database_id": statements.compose("relay_database_id"), "batch": names.qualified(names.batch)}
    [(current, stored)] = conn.execute(statements.compose("relay_read_database", **places))
    return current, stored


def describe(conn: Connection) -> str:
    """Describe this relay and its database for the messages of other relays."""
    return (
        f"database {conn.info.dbname} at {conn.info.host}:{conn.info.port} (relay on {socket.gethostname()})"
    )


def read_latest(definition: Definition, is_wanted: Callable[[int], bool]) -> dict[int, ProgressRecord]:
    """Return each stripe's latest record from a wanted database, or nothing if Kafka cannot be read."""
    try:
        stripes = destination_of(definition).read_progress()
    except OutboxError:
        return {}  # `Monitor` logs the reason
    return {n: record for n, records in stripes.items() for record in records if is_wanted(record.database)}


def refuse_if_running(definition: Definition, is_other: Callable[[int], bool]) -> None:
    """Raise Refused if a relay is running on a database whose id satisfies `is_other`.

    Takes about four seconds if such a relay wrote one of the latest records, but has stopped.
    """

    def await_newer(known: dict[int, ProgressRecord]) -> dict[int, ProgressRecord]:
        for _ in backoff.pace_attempts(OTHER_RELAY_SECONDS, 1.0) if known else ():
            latest = read_latest(definition, is_other)
            if newer := {n: record for n, record in latest.items() if record != known.get(n, record)}:
                return newer
        return {}

    # A stripe's first new record may have been on its way since before a restart or a failover.
    if running := await_newer(await_newer(read_latest(definition, is_other))):
        raise Refused(
            f"nothing was changed, because pipeline {definition.pipeline} is being published from another "
            f"database: {running.popitem()[1].description}",
            where=f"database {definition.postgres.database}",
            remedy="if this database replaces that one, stop that relay first. If this database is a copy, "
            f"set up a separate pipeline for it ({GUIDE})",
        )


def find_others(own: int, stripes: Iterable[Sequence[ProgressRecord]]) -> dict[int, str] | None:
    """Return the description of each database that is publishing at the same time as `own`, by id. No I/O.

    Only a record between two of our own counts. After a restart or a failover, all records with the former id
    precede those with the new id. Returns None if none of the records is our own.
    """
    found: dict[int, str] | None = None
    for records in stripes:
        if ours := [at for at, record in enumerate(records) if record.database == own]:
            between = records[ours[0] : ours[-1]]
            found = (found or {}) | {one.database: one.description for one in between if one.database != own}
    return found


class Monitor:
    """Logs and counts the other databases that publish the pipeline. It never stops or delays a worker."""

    def __init__(self, definition: Definition, on_progress: OnProgress) -> None:
        self.count: int | None = None  # None if the last check had no result
        self._definition, self._on_progress = definition, on_progress
        self._logged: set[int] = set()
        self._has_failed = False

    @contextmanager
    def running(self) -> Iterator[None]:
        """Repeat the check in a thread until the block ends."""
        stop = Event()

        def repeat() -> None:
            while not stop.wait(CHECK_SECONDS):
                self.check()

        thread = Thread(target=repeat, name="other databases", daemon=True)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join(1.0)  # a check that takes longer is waiting for a server

    def check(self) -> None:
        """Update `count`, and log what has changed."""
        others = self._read()
        self.count = None if others is None else len(others)
        if others is None:
            return

        for database in others.keys() - self._logged:
            self._on_progress(
                f"warning: pipeline {self._definition.pipeline} is also being published from "
                f"{others[database]}; stop the relay that does not use the production database, and see "
                f"{outboxctl('runbook two_publishers')}"
            )
        if self._logged and not others:
            self._on_progress("no other database is publishing this pipeline any more")
        self._logged = set(others)

    def _read(self) -> dict[int, str] | None:
        try:
            stripes = destination_of(self._definition).read_progress()
        except OutboxError as error:
            if not self._has_failed:
                self._on_progress(f"warning: the relay cannot check for copies of this database: {error}")
            self._has_failed = True
            return None

        self._has_failed = False
        if not stripes:
            return None
        try:
            with postgres.connect_as_admin(self._definition, APPLICATION_NAME) as conn:
                return find_others(read_ids(conn, self._definition)[0], stripes.values())
        except (OutboxError, psycopg.Error):
            return None  # the workers log an outage of PostgreSQL
