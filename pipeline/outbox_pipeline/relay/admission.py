"""Check that the relay can safely publish an outbox.

The checks run at startup and whenever a worker opens a database session.
"""

from __future__ import annotations

import time
from datetime import UTC, datetime
from threading import Event
from typing import Final

from outbox_connectors.definition import DESTINATIONS, Definition
from outbox_connectors.errors import Failed, Refused
from outbox_connectors.shared.text.formatting import OnProgress
from outbox_connectors.shared.text.shell import outboxctl, sentence
from outbox_pipeline import sql as statements
from outbox_pipeline.connect import source_database
from outbox_pipeline.destinations import destination_of
from outbox_pipeline.live_pipeline import Pipeline, silent
from outbox_pipeline.provision import tables
from outbox_pipeline.relay import history_columns, other_databases, relay_objects
from outbox_pipeline.relay.wakeup import Waiter
from outbox_pipeline.relay.worker_session import RelaySession
from outbox_pipeline.servers import Connection, postgres
from outbox_pipeline.servers.plan import ChangeKind, State
from outbox_pipeline.servers.postgres import catalog, live_table, row_format
from outbox_pipeline.servers.state import gap_table, origin, publisher
from outbox_pipeline.servers.state.publisher import Publisher
from outbox_pipeline.servers.state.relay_names import RelayNames, relay_names

SWITCH_POLL_SECONDS: Final = 0.2  # between two attempts to register while a switch locks out the workers
_SET_UP: Final = sentence("run {}", outboxctl("relay --init"))
TO_RELAY = sentence(
    "run {}: it removes the already published rows from the outbox", outboxctl("switch --to relay")
)
_FROM_POLLER = sentence(
    'stop the previous publisher, then run {}. Use a condition such as "published_at IS NOT NULL", or '
    '"false" if no row has been published (see docs/how-to/existing/replace-a-poller.md). If the '
    "connector of this pipeline published the rows, omit --published",
    outboxctl("switch --to relay --published CONDITION"),
)


def check_start(conn: Connection, definition: Definition, on_progress: OnProgress = silent) -> int:
    """Check that the relay can start without losing or duplicating events.

    Returns the number of stripes. Also creates a missing history table if one is required, provided that the
    current role is the one that set up the relay.

    Raises Failed if something that the relay needs, such as a table, is missing. Raises Unreachable
    if a server does not respond. Raises Refused in these cases:

    - The database is not the pipeline's own, for example because it is a copy.
    - A Debezium connector reads the same outbox.
    - The relay of another pipeline reads the same outbox.
    - A foreign key refers to the outbox.
    - The outbox may contain rows that another publisher has delivered.
    """
    destination = destination_of(definition)
    destination.check_definition()

    names = relay_names(definition)
    found = publisher.read_relay_settings(conn, names)
    if found is None:
        raise Failed(f"outbox {definition.outbox.table} is not set up for a relay", remedy=str(_SET_UP))
    pipeline, stripes = found

    _check_table(conn, definition)
    tables.refuse_referenced(conn, definition.outbox.table)

    if pipeline == definition.pipeline and relay_objects.may_add_history(conn, definition):
        relay_objects.add_history(Pipeline(conn, definition, on_progress))

    # Plan the set-up without applying it. Whatever the plan would create is missing.
    rows = row_format.read(conn, definition)
    options = relay_objects.SetUpOptions(stripes, notify=False)
    live = relay_objects.read(conn, names)
    planned = relay_objects.plan_objects(live, found, names, rows, options)
    if planned.why:
        error = Refused if pipeline != definition.pipeline else Failed
        raise error(planned.why, where=planned.name, remedy=planned.remedy)
    if missing := [change.field for change in planned.changes] + ([] if live.index_valid else ["index"]):
        what = ", ".join(missing)
        raise Failed(f"{what} is missing", where=planned.name, remedy=str(_SET_UP))

    for change, _, is_required in history_columns.read_changes(conn, definition, rows.shape):
        problem = f"{change.field} is {change.have}, but should be {change.want} to match the outbox"
        if is_required:
            raise Failed(problem, remedy=str(_SET_UP))
        on_progress(f"warning: {problem}; {_SET_UP}")

    source_database.refuse_other_database(conn, definition, None)
    publisher.refuse_relay_while_connected(conn, definition)

    destination.admit()
    admit_relay(conn, definition)
    return stripes


def open_session(
    definition: Definition, stripes: int, *, previous: int | None, waiter: Waiter, stop: Event
) -> RelaySession | None:
    """Open a database session and register it as a relay worker.

    Waits while `outboxctl switch` is blocking new workers. Returns None if `stop` is set during the wait.
    `previous` is the id of the database of the worker's previous session (see `other_databases`).

    Raises Refused if the connector now publishes the outbox, or if this database is a copy. Other failures
    raise Unreachable or psycopg.Error.
    """
    # This check can take longer than a worker's session may be idle.
    with postgres.connect_as_admin(definition, "outboxctl relay") as conn:
        refuse_relay_elsewhere(conn, definition, previous)

    session = RelaySession.open(definition, stripes)
    try:
        while not session.try_enter():
            if stop.is_set():
                session.close()
                return None
            waiter.wait(SWITCH_POLL_SECONDS)

        # The address may now point to a different database than at startup.
        if difference := origin.read(session.conn, definition).difference:
            raise source_database.refusal(session.conn, definition, difference)
        publisher.check_still_relay(session.conn, definition)
        tables.refuse_referenced(session.conn, definition.outbox.table)  # it may have been added since
        _refuse_other_destination(session.conn, definition, relay_names(definition))
        session.store_database()
    except BaseException:
        session.close()
        raise
    return session


def _refuse_other_destination(conn: Connection, definition: Definition, names: RelayNames) -> None:
    def read_other_destinations() -> list[str]:
        values = {"lock": names.lock, "destinations": list(DESTINATIONS.keys() - {own.name})}
        found = conn.execute(statements.get("relay_read_destinations"), values)
        return [DESTINATIONS[name].title for (name,) in found]

    own = definition.destination
    if not read_other_destinations():
        return

    time.sleep(SWITCH_POLL_SECONDS)  # a session that is ending releases its locks one by one
    if found := read_other_destinations():
        raise Refused(
            f"another relay publishes to {found[0]}, "
            f"so the events would be split between {' and '.join(sorted((own.title, *found)))}",
            where=f"table {definition.outbox.table}",
            remedy="stop every relay before you change relay.destination",
        )


def refuse_relay_elsewhere(
    conn: Connection, definition: Definition, previous: int | None = None, *, anywhere: bool = False
) -> None:
    """Raise Refused if this database was copied from one whose relay is still running.

    A worker that has lost its session with the database `previous` is following a restart or a failover, and
    is accepted at once. With `anywhere`, a relay on any other database is a reason to refuse.
    """
    if publisher.read_stored(conn, definition) is not Publisher.RELAY:
        return
    if publisher.read_relay_settings(conn, relay_names(definition)) is None:
        return

    current, stored = other_databases.read_ids(conn, definition)
    if anywhere:
        other_databases.refuse_if_running(definition, lambda database: database != current)
    elif stored not in (None, current, previous):
        other_databases.refuse_if_running(definition, lambda database: database == stored)


def _check_table(conn: Connection, definition: Definition) -> None:
    outbox = definition.outbox
    ours = catalog.read_rights(conn, outbox.table.schema)
    planned = tables.plan(live_table.read(conn, outbox.table), outbox, ours, datetime.now(UTC).date())
    column_missing = any(change.kind is ChangeKind.MISSING_COLUMN for change in planned.changes)
    if planned.state is State.BLOCKED and column_missing:
        raise Failed(planned.why, where=f"table {planned.name}", remedy=planned.remedy)
    for change in planned.changes:
        if change.kind is ChangeKind.MISSING_COLUMN:
            problem = f"there is no column {change.subject}"
            raise Failed(problem, where=f"table {planned.name}", remedy=f"run {outboxctl('relay --init')}")


def admit_relay(conn: Connection, definition: Definition) -> None:
    """Record in the database that the relay now publishes the outbox, if that is safe.

    Raises Refused if the relay might publish rows that were already delivered. The first matching rule
    decides:

    1. The Debezium connector's slot exists: refuse.
    2. The relay was the last publisher: accept.
    3. The outbox is empty: accept.
    4. The connector was the last publisher: refuse.
    5. `apply` did not create the table, and no publisher is stored: refuse. The previous publisher's records
       may lack event ids, so rule 6 could miss them.
    6. A row of the outbox is already in a Kafka topic, and no relay has published it: refuse.
    7. Otherwise: accept.

    If the destination cannot be searched, rule 6 instead refuses if the last publisher is unknown and a
    connector was once set up for the outbox.

    Raises Unreachable if Kafka cannot be read.
    """
    publisher.refuse_relay_while_connected(conn, definition)
    found = publisher.read_stored(conn, definition)
    if found is Publisher.RELAY:
        return

    empty = publisher.outbox_is_empty(conn, definition)
    if not empty:
        _prove_unpublished(conn, definition, found)

    why = publisher.Why.OUTBOX_EMPTY if empty else publisher.Why.NOTHING_PUBLISHED
    publisher.write(conn, definition, Publisher.RELAY, why)


def _prove_unpublished(conn: Connection, definition: Definition, found: Publisher | None) -> None:
    table = f"table {definition.outbox.table}"
    if found is Publisher.CDC:
        raise Refused(
            f"the connector published this outbox last, and slot {definition.postgres.slot} no longer "
            "exists, so it is not known which rows have reached Kafka",
            where=table,
            remedy=publisher.with_kafka(definition, str(TO_RELAY)),
        )

    if found is None and not definition.ownership.our_table:
        raise Refused(
            "has rows from before the relay was set up, and it is not known which of them were published",
            where=table,
            remedy=str(_FROM_POLLER if definition.ownership.our_connector else TO_RELAY),
        )

    count = destination_of(definition).count_published(conn)
    if count is None:
        if found is None and gap_table.exists(conn, definition):  # created only for Kafka
            problem = "a connector was set up for this outbox: its rows may be in Kafka already"
            raise Refused(problem, where=table, remedy=publisher.with_kafka(definition, str(TO_RELAY)))
        return

    # Another relay may have been admitted and have published rows since this one started.
    if not count or publisher.read_stored(conn, definition) is Publisher.RELAY:
        return
    if not _is_from_before_first_start(conn, definition):
        problem = f"{count:,} rows are in the topics already. The relay would publish them again"
        raise Refused(problem, where=table, remedy=str(TO_RELAY))


def _is_from_before_first_start(conn: Connection, definition: Definition) -> bool:
    """Return whether a relay has run, although this database has no batch, as in an old backup."""
    names = relay_names(definition)
    [(has_batch,)] = conn.execute(statements.compose("relay_has_batch", batch=names.qualified(names.batch)))
    return not has_batch and bool(other_databases.read_latest(definition, lambda _: True))
