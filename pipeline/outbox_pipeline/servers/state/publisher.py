"""Track which publisher is in charge of an outbox: the Debezium connector or the relay.

The two must never publish the same outbox. The connector is in charge as long as its replication
slot exists.

The connector does not delete the rows that it publishes. If its slot is dropped, a relay could
mistake those rows for new ones and publish them again. To prevent this, the most recent publisher
is stored in the table `<outbox>_publisher`. `relay.admission` checks that table before a relay starts.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import LiteralString

import psycopg
from psycopg import sql

from outbox_connectors.definition import Definition
from outbox_connectors.errors import Refused
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline import sql as statements
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.postgres import slots, trust
from outbox_pipeline.servers.state.relay_names import RelayNames, relay_names


class Publisher(StrEnum):
    """The publisher of an outbox: the connector (cdc) or the relay."""

    CDC = "cdc"
    RELAY = "relay"


class Why(StrEnum):
    """The reason for recording a publisher. It is stored in the column `why`, as `code` or `code:detail`."""

    SWITCH_TO_RELAY = "switch_to_relay"  # during the switch, and after it
    SWITCH_TO_CDC = "switch_to_cdc"
    SWITCH_ABANDONED = "switch_abandoned"  # a switch to the connector gave up
    SLOT_SEEN = "slot_seen"  # the detail is the slot's name
    TAKEN_OVER = "taken_over"  # from a poller; the detail is the condition for the rows that it had published
    RECOVERED = "recovered"
    DESTROYED = "destroyed"  # the connector
    OUTBOX_EMPTY = "outbox_empty"
    NOTHING_PUBLISHED = "nothing_published"  # none of the rows is in Kafka
    OTHER = "other"  # no code, or an unknown one; nothing is concluded from it


@dataclass(frozen=True, slots=True)
class PublisherEvidence:
    """The facts that decide who publishes an outbox. All commands and the watch use this class."""

    has_slot: bool  # even an invalidated one
    has_kafka: bool = True
    stored: Publisher | None = None  # None if nothing is stored, or if it could not be read
    relay_set_up: bool = False  # the relay's table of settings exists
    relay_runs: bool = False  # needed only if the stored publisher could not be read

    @property
    def current(self) -> Publisher | None:
        """The publisher, or None if there is none yet. A relay that is set up but has never run is none."""
        if not self.has_kafka:
            return Publisher.RELAY
        if self.has_slot:
            return Publisher.CDC
        return self.stored or (Publisher.RELAY if self.relay_runs else None)

    @property
    def rows_wait_for_relay(self) -> bool:
        """Whether the outbox's rows are left to the relay, so that they are neither missing nor deletable.

        That is so even before the relay's first start, because it can start at any moment.
        """
        return self.current is Publisher.RELAY or (self.current is None and self.relay_set_up)


def parse_why(stored: str) -> tuple[Why, str]:
    """Return the code and the detail in a value of the column `why`. Pure."""
    code, _, detail = stored.partition(":")
    if code in list(Why):
        return Why(code), detail
    return Why.OTHER, stored


def read_stored(conn: Connection, definition: Definition) -> Publisher | None:
    """Return who published the outbox last, or None if no publisher is stored.

    Runs at most three queries and takes no lock.
    """
    row = _run(conn, definition, "publisher_read") if _exists(conn, _table(definition)) else None
    return Publisher(str(row[0])) if row else None


def read_reason(conn: Connection, definition: Definition) -> tuple[Why, str]:
    """Return the stored reason code and detail for the last publisher. The code defaults to OTHER."""
    row = _run(conn, definition, "publisher_read") if _exists(conn, _table(definition)) else None
    return parse_why(str(row[1]) if row else "")


def read_time_of_switch_to_relay(conn: Connection, definition: Definition) -> float | None:
    """Return the epoch time of the last publisher change if it was a switch to the relay, otherwise None."""
    row = _run(conn, definition, "publisher_read") if _exists(conn, _table(definition)) else None
    if row is None or parse_why(str(row[1]))[0] is not Why.SWITCH_TO_RELAY:
        return None
    return float(str(row[2]))


def read_evidence(conn: Connection, definition: Definition) -> PublisherEvidence:
    """Read the facts that decide who publishes the outbox."""
    evidence = PublisherEvidence(slots.find_any(conn, definition) is not None, definition.has_kafka)
    if evidence.current is not None:  # a connector's roles need no privileges on the relay's tables
        return evidence

    names = relay_names(definition)
    is_set_up = _exists(conn, names.qualified(names.settings))
    return replace(evidence, stored=read_stored(conn, definition), relay_set_up=is_set_up)


def read_current(conn: Connection, definition: Definition) -> Publisher | None:
    """Return the outbox's current publisher, or None if there is none yet."""
    return read_evidence(conn, definition).current


def read_relay_settings(conn: Connection, names: RelayNames) -> tuple[str, int] | None:
    """Return the pipeline name and stripe count of the outbox's relay, or None if no relay is set up."""
    query = statements.compose("relay_read_settings", settings=names.qualified(names.settings))
    try:
        row = conn.execute(query).fetchone()
    except psycopg.errors.UndefinedTable:
        return None
    return (str(row[0]), int(row[1])) if row else None


def find_other_relay(conn: Connection, definition: Definition) -> str:
    """Return a message if the relay of another pipeline publishes the outbox, and otherwise ""."""
    settings = read_relay_settings(conn, relay_names(definition))
    relay_pipeline = settings[0] if settings else ""
    if not relay_pipeline or relay_pipeline == definition.pipeline:
        return ""
    return f"the relay of pipeline {relay_pipeline} publishes the outbox"


def relay_runs(conn: Connection, definition: Definition) -> bool:
    """Return whether a worker of any relay has a session on the outbox."""
    values = {"lock": relay_names(definition).lock, "slot": definition.postgres.slot}
    [(workers, *_)] = conn.execute(statements.get("relay_read_workers"), values)
    return bool(workers)


def _exists(conn: Connection, table: sql.Identifier) -> bool:
    [(exists,)] = conn.execute("SELECT to_regclass(%s) IS NOT NULL", (table.as_string(conn),))
    return bool(exists)


def create_table(conn: Connection, definition: Definition) -> None:
    """Create the empty table that records the outbox's publisher.

    If the table already exists, the function does nothing and needs no privilege on the schema.
    """
    if _exists(conn, _table(definition)):
        return
    # If two sessions create the table at once, the second can fail despite IF NOT EXISTS.
    with suppress(psycopg.errors.UniqueViolation, psycopg.errors.DuplicateTable), conn.transaction():
        _run(conn, definition, "publisher_create_table")


def write(conn: Connection, definition: Definition, new: Publisher, why: Why, detail: str = "") -> None:
    """Record `new` as the outbox's publisher, with `why` as the reason. Creates the table if needed.

    An attempt to record the relay is ignored while the connector's slot exists. Raises Refused if one of the
    outbox's tables could run an untrusted role's code.
    """
    create_table(conn, definition)
    # Another role may have created it since this session began.
    trust.refuse_untrusted(conn, definition.outbox)
    stored = f"{why}:{detail}" if detail else why.value
    _run(conn, definition, "publisher_write", publisher=new, why=stored, slot=definition.whole.postgres.slot)


def store_connector(conn: Connection, definition: Definition, why: Why, detail: str = "") -> None:
    """Record in the database that the connector now publishes the outbox instead of the relay.

    Does nothing unless the database currently names the relay as the publisher.
    """
    if read_stored(conn, definition) is Publisher.RELAY:
        write(conn, definition, Publisher.CDC, why, detail)


def with_kafka(definition: Definition, remedy: str) -> str:
    """Return `remedy`, preceded by the necessary setup steps if the definition does not use Kafka."""
    if definition.has_kafka:
        return remedy
    # A switch needs the relay's objects for Kafka.
    return f"with the connector's definition file, run {outboxctl('relay --init')}, then {remedy}"


def refuse_relay_while_connected(conn: Connection, definition: Definition) -> None:
    """Raise Refused if the connector's slot exists, even if the slot has been invalidated.

    A relay must not run in that case, because the connector has published or will publish the same rows.
    If the database still names the relay as the publisher, that entry is corrected first.
    """
    slot = slots.find_any(conn, definition)
    if slot is None:
        return
    store_connector(conn, definition, Why.SLOT_SEEN, slot.name)
    state = (
        "is running" if slot.active else "has a slot, so a relay would publish the same rows as the connector"
    )
    switch = with_kafka(definition, f"run {outboxctl('switch --to relay')}")
    raise Refused(
        f"the connector of pipeline {definition.pipeline} {state}",
        where=f"slot {slot.name}",
        remedy=f"if the connector is meant to publish, stop the relay's service; otherwise {switch}",
    )


def check_still_relay(conn: Connection, definition: Definition) -> None:
    """Raise Refused if the connector has become the publisher since the relay started.

    May correct the stored publisher, as `refuse_relay_while_connected` does.
    """
    refuse_relay_while_connected(conn, definition)
    if read_stored(conn, definition) is Publisher.CDC:
        raise Refused(
            f"pipeline {definition.pipeline} is being switched to the connector",
            where=f"table {definition.outbox.table}",
            remedy=f"to finish the switch, run {outboxctl('switch')} again with --to cdc or --to relay",
        )


def refuse_connector_while_relayed(conn: Connection, definition: Definition) -> None:
    """Raise Refused if a relay publishes the outbox. Call this before starting a connector.

    If the connector's replication slot exists, nothing is raised, and a stored entry that still lists the
    relay as the publisher is corrected.
    """
    if slot := slots.find_any(conn, definition):
        store_connector(conn, definition, Why.SLOT_SEEN, slot.name)
    if read_stored(conn, definition) is not Publisher.RELAY:
        return
    raise Refused(
        "a relay publishes this outbox"
        + ("" if outbox_is_empty(conn, definition) else ", and has rows left to publish"),
        where=f"table {definition.outbox.table}",
        remedy=f"{outboxctl('relay --init')} updates the relay's objects; to use the connector instead, run "
        f"{outboxctl('switch --to cdc')}",
    )


def outbox_is_empty(conn: Connection, definition: Definition) -> bool:
    """Return whether the outbox has no row."""
    return _run(conn, definition, "publisher_outbox_is_empty") == (True,)


def _table(definition: Definition) -> sql.Identifier:
    names = relay_names(definition)
    return names.qualified(names.publisher)


def _run(
    conn: Connection, definition: Definition, name: LiteralString, **values: object
) -> tuple[object, ...] | None:
    outbox = definition.outbox.table
    identifiers = {"publisher": _table(definition), "table": sql.Identifier(outbox.schema, outbox.name)}
    cursor = conn.execute(statements.compose(name, **identifiers), values or None)
    return cursor.fetchone() if cursor.description else None
