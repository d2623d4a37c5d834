"""Find out whether a pipeline's connector reads this database, or the original from which it was copied.

A copy uses the same names as the original, and often the same Kafka and Connect clusters. Its missing slot
looks like a failure, but a repair would stop the original's connector and publish to the original's topics.

Addresses and task states are not reliable evidence: a server can have many addresses, and a task stays
RUNNING after its server is gone. The following checks are therefore made, in order:

1. The connector holds our slot, and uses the address in the definition. This is the normal case.
2. Kafka Connect validates the connector's configuration, and we watch for its login to this database.
3. If that is inconclusive, we watch the heartbeat topic, which grows only while the connector is streaming.
"""

from __future__ import annotations

import re
import time
from collections.abc import Mapping
from concurrent.futures import wait
from datetime import UTC, datetime, timedelta
from enum import Enum, auto
from functools import partial
from typing import Final

from outbox_connectors.connector.harmless_values import shown
from outbox_connectors.connector.profile import render_for_oldest
from outbox_connectors.connector.record_format import DEBEZIUM_POSTGRES
from outbox_connectors.definition import Definition
from outbox_connectors.errors import OutboxError, Refused, Unreachable
from outbox_connectors.shared.service import background_thread
from outbox_connectors.shared.text.formatting import OnProgress
from outbox_pipeline import sql as statements
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.servers import Connection, time_limits
from outbox_pipeline.servers.kafka.topic_reader import Reader
from outbox_pipeline.servers.postgres import catalog
from outbox_pipeline.servers.postgres.catalog import Slot
from outbox_pipeline.servers.state import origin, publisher

ADDRESS: Final = ("database.hostname", "database.port", "database.dbname")
GUIDE: Final = "docs/how-to/change/copy-a-database.md"
NOT_CHECKED: Final = "could not check whether the database is the pipeline's own or a copy"
_LOGIN_DELAY: Final = 1  # seconds
_POLL_SECONDS: Final = 0.05
_DEFAULT_INTERVAL: Final = timedelta(seconds=10)
_HEARTBEAT_DELAY: Final = timedelta(seconds=2)  # from the commit of a heartbeat to its record
_CLOCK_SKEW: Final = timedelta(seconds=30)  # between Kafka Connect and this machine


class LoginPlace(Enum):
    """Which database a connector's configuration connects to: this one, another one, or unknown."""

    HERE = auto()
    ELSEWHERE = auto()
    UNKNOWN = auto()


def advice(*, relayed: bool) -> str:
    """Return advice for a user whose database is not the pipeline's. The text is not a runnable command."""
    command = "relay --init" if relayed else "recover"
    return (
        f"if this database is a copy, set up a separate pipeline for it ({GUIDE}). Only if it replaces the "
        f"original after a move, restore or major upgrade, run {command} --moved"
    )


def refusal(conn: Connection, definition: Definition, reason: str) -> Refused:
    """Build the error for a command that was run on a database other than the pipeline's.

    Queries PostgreSQL for the publisher, because the remedy depends on it.
    """
    return Refused(
        f"is not the database of pipeline {definition.pipeline}, so nothing was changed: {reason}",
        where=f"database {definition.postgres.database}",
        remedy=advice(relayed=is_meant_for_relay(conn, definition)),
    )


def is_meant_for_relay(conn: Connection, definition: Definition) -> bool:
    """Return whether this outbox is published by a relay, or is set up for a relay that has not started."""
    evidence = publisher.read_evidence(conn, definition)
    if evidence.current is None and catalog.read_publication(conn, definition.shards[0].postgres.publication):
        return False  # it was set up for a connector too
    return evidence.rows_wait_for_relay


def refuse_other_database(
    conn: Connection, definition: Definition, client: ConnectClient | None, warn: OnProgress | None = None
) -> None:
    """Raise Refused if there is evidence that the pipeline was set up on, or reads, a different database.

    A missing origin record is accepted. Changes nothing. If `client` is None, Kafka Connect is not contacted,
    but Kafka may still be queried. `warn` is called if a running connector could not be checked. Raises
    Unreachable if a required server does not respond.
    """
    if difference := origin.read(conn, definition).difference:
        raise refusal(conn, definition, difference)
    if not definition.has_kafka:
        return
    for shard in definition.shards:
        if reason := why_connector_is_elsewhere(conn, shard, client, warn):
            raise refusal(conn, definition, reason)
    refuse_other_address(conn, definition, client)


def refuse_other_address(conn: Connection, definition: Definition, client: ConnectClient | None) -> None:
    """Raise Refused if the definition would point an existing connector at a database other than `conn`'s."""
    for shard in definition.shards:
        live = _read_live_config(client, shard)
        if client is None or live is None or not is_readdressed(shard, live):
            continue
        wanted = {key: render_for_oldest(shard)[key] for key in ADDRESS}
        if probe(conn, client, shard.connect.connector, wanted) is LoginPlace.ELSEWHERE:
            raise Refused(
                f"{_address(wanted)} is not the database of postgres.admin, so nothing was changed",
                where="postgres.connector",
                remedy="point postgres.connector and postgres.admin at the same database",
            )


def is_readdressed(shard: Definition, live: Mapping[str, str]) -> bool:
    """Return whether the definition and the live connector have different database addresses. No I/O."""
    wanted = {"database.port": "5432", **render_for_oldest(shard)}
    have = {"database.port": "5432", **live}
    return any(have.get(key) != wanted.get(key) for key in ADDRESS)


def is_streamed(slot: Slot | None, database: str) -> bool:
    """Return whether a client reads the slot, and the slot belongs to this database. No I/O."""
    return slot is not None and slot.active and slot.database == database


def why_connector_is_elsewhere(
    conn: Connection, shard: Definition, client: ConnectClient | None, warn: OnProgress | None = None
) -> str | None:
    """Return the evidence that a shard's connector reads another database, or None if there is none.

    The check through Connect takes a second or more. Watching the heartbeat topic adds about one heartbeat
    interval.
    """
    name, live = shard.connect.connector, _read_live_config(client, shard)
    readdressed = live is not None and is_readdressed(shard, live)
    if _reads_our_slot(conn, shard) and not readdressed:
        return None

    if client is not None and live is not None:
        login = probe(conn, client, name, {})
        if login is LoginPlace.HERE:
            return None
        if login is LoginPlace.ELSEWHERE:
            return f"connector {name} reads another database, at {_address(live)}"
        if readdressed and origin.read(conn, shard).recorded is None and not _reads_our_slot(conn, shard):
            return f"connector {name} is set up for {_address(live)}, which may be a different database"

    if not _may_stream(client, shard):
        return None
    try:
        is_streaming = _heartbeat_arrives(shard, publisher.read_time_of_switch_to_relay(conn, shard))
    except OutboxError as error:
        if warn is not None and live is not None:
            warn(f"{NOT_CHECKED}: {error}")
        return None

    if is_streaming and not _reads_our_slot(conn, shard):
        return f"connector {name} is streaming, but not from slot {shard.postgres.slot} of this database"
    return None


def probe(conn: Connection, client: ConnectClient, name: str, changes: Mapping[str, str]) -> LoginPlace:
    """Like `probe_config`, for a connector's stored configuration with `changes` applied. Changes nothing."""
    try:
        return probe_config(conn, client, {**(client.stored_config(name) or {}), **changes})
    except OutboxError:
        return LoginPlace.UNKNOWN


def probe_config(conn: Connection, client: ConnectClient, stored: Mapping[str, str]) -> LoginPlace:
    """Find out whether a connector with the configuration `stored` logs in to the database of `conn`.

    The connector need not be registered. This function has Connect validate the configuration, which makes
    Debezium log in. It adds PostgreSQL's option `post_auth_delay` to the `database.*` properties, which
    Debezium passes on to its driver, so that the login takes a second. During that second, the new session
    holds a lock on its database (PostgreSQL, postinit.c), and `conn` watches for that lock. Neither Connect
    nor PostgreSQL logs an error.
    """
    try:
        options = stored.get("driver.options") or stored.get("database.options", "")
        driver = {
            "options": f"{options} -c post_auth_delay={_LOGIN_DELAY}",
            "targetServerType": "primary",  # a former primary that is a standby now takes no events
            "loginTimeout": str(time_limits.POSTGRES_CONNECT + _LOGIN_DELAY),
        }
        config = {key: value for key, value in stored.items() if key.removeprefix("driver.") not in driver}
        config |= {f"database.{key}": value for key, value in driver.items()}

        login = _observe_login(conn, client, config)
        # On a busy machine, the first look may have come too late.
        return _observe_login(conn, client, config) if login is LoginPlace.ELSEWHERE else login
    except OutboxError:
        return LoginPlace.UNKNOWN


def _observe_login(conn: Connection, client: ConnectClient, config: Mapping[str, str]) -> LoginPlace:
    """Have Connect validate `config`, and watch for its delayed login to the database of `conn`.

    A login is recognized if it lasts at least half of the delay, which ordinary logins do not. If the
    validation reports errors, or finishes in less time than the delay, the result is UNKNOWN.
    """
    began = time.monotonic()
    validation = background_thread.start(partial(client.validate, config))
    first_seen: dict[int, float] = {}
    is_here = False
    while not wait([validation], _POLL_SECONDS).done:
        now = time.monotonic()
        for (pid,) in conn.execute(statements.get("identity_read_logins")):
            is_here = is_here or now - first_seen.setdefault(pid, now) >= _LOGIN_DELAY / 2
    if validation.result() or time.monotonic() - began < _LOGIN_DELAY:
        return LoginPlace.UNKNOWN  # it has not logged in, or without the delay
    return LoginPlace.HERE if is_here else LoginPlace.ELSEWHERE


def _read_live_config(client: ConnectClient | None, shard: Definition) -> Mapping[str, str] | None:
    if client is None or not shard.connect.has_api:
        return None
    try:
        live = client.config(shard.connect.connector)
    except Unreachable as error:
        problem = f"could not be read: {error.where}: {error.problem}" if error.where else error.problem
        raise type(error)(
            problem, where=f"connector {shard.connect.connector}", remedy=error.remedy
        ) from error
    return live if live is not None and live.get("connector.class") == DEBEZIUM_POSTGRES else None


def _reads_our_slot(conn: Connection, shard: Definition) -> bool:
    return is_streamed(catalog.read_slot(conn, shard.postgres.slot), shard.postgres.database)


def _may_stream(client: ConnectClient | None, shard: Definition) -> bool:
    if client is None or not shard.connect.has_api:
        return True
    status = client.status(shard.connect.connector)
    return status is not None and any(task.state == "RUNNING" for task in status.tasks)


def _heartbeat_arrives(shard: Definition, stopped_at: float | None) -> bool:
    """Return whether a heartbeat reaches Kafka within one heartbeat interval.

    Returns False without waiting if the last heartbeat is not recent, or is older than `stopped_at`.
    `stopped_at` is the epoch time by which `switch` had stopped the connector.
    """
    pause = (shard.watch.heartbeat_interval or _DEFAULT_INTERVAL) + _HEARTBEAT_DELAY
    topic = re.compile(re.escape(shard.heartbeat_topic))
    with Reader(shard.kafka) as reader:
        if not reader.list_topics(topic):
            return False

        reader.follow_last(topic, 2)  # the last offset may be the marker of a transaction
        times = []
        deadline = time.monotonic() + time_limits.KAFKA_OFFSETS
        while reader.behind() and time.monotonic() < deadline:
            times += [record.written_at for record in reader.read(0.2) if record.written_at]
        if not times or datetime.now(UTC) - max(times) > pause + _CLOCK_SKEW:
            return False
        if stopped_at is not None and max(times).timestamp() < stopped_at:
            return False

        return bool(reader.read(pause.total_seconds()))


def _address(config: Mapping[str, str]) -> str:
    host, port, database = (shown(key, config.get(key, "")) for key in ADDRESS)
    return f"{host}:{port or 5432}/{database}"
