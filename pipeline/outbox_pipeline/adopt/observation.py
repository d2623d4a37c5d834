"""Derive a definition from an externally managed connector or slot, for commands that only inspect it."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

import psycopg

from outbox_connectors.connector.changes import server_of
from outbox_connectors.definition import Capture, ConnectAuth, Definition
from outbox_connectors.definition_file import loading
from outbox_connectors.definition_file.connect_login import URL_VARIABLE
from outbox_connectors.definition_file.loading import DefinitionSet
from outbox_connectors.errors import AccessDenied, Failed, LoginFailed, OutboxError, Unreachable, UsageError
from outbox_connectors.shared.postgres.postgres_connection import NO_SUCH_OBJECT
from outbox_connectors.shared.service import background_thread
from outbox_connectors.shared.text.formatting import OnProgress
from outbox_connectors.shared.text.masking import Secret
from outbox_pipeline import sql
from outbox_pipeline.adopt import survey
from outbox_pipeline.adopt.description import (
    AdoptionChoices,
    ServerAccess,
    access_from,
    describe,
    pipeline_name,
)
from outbox_pipeline.adopt.kafka_cluster import is_cluster_of
from outbox_pipeline.adopt.survey import ExistingConnector
from outbox_pipeline.connect import source_login, source_server
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.connect.source_server import UnknownServer
from outbox_pipeline.connect.transport import CONNECT_OUTAGE, ConnectIsDown
from outbox_pipeline.servers import Connection, postgres, time_limits
from outbox_pipeline.servers.postgres import catalog, logins, tls_settings
from outbox_pipeline.servers.postgres.logins import LoginSource
from outbox_pipeline.servers.postgres.shell_commands import POSSIBLE

# These commands either verify the server again for each sample, or do not query it.
_WORK_ON_ANY_SERVER: Final = ("status", "watch", "slots", "alerts", "runbook", "write-off")
_DEFAULTS: Final = {
    "pipeline": "observed",
    "postgres": {"connector": {"host": "-", "database": "-", "user": "-", "password": "${env:UNUSED}"}},
    "kafka": {"client": {"bootstrap.servers": "-"}},
    "connect": {"url": "http://unused"},
    "watch": {"heartbeat_interval": "off"},
}


@dataclass(frozen=True, slots=True)
class _ObservedLogin:
    conninfo: str = field(repr=False)
    verified: bool  # whether it is known to connect to the connector's server
    doubt: UnknownServer | None = None  # also None if no server responded


@dataclass(frozen=True, slots=True)
class Observer:
    """Derives definitions from the live servers for an outboxctl command. Changes nothing.

    `definition` comes from the user's definition file, if there is one. It supplies the credentials for the
    Kafka Connect cluster in that file, and the TLS settings for PostgreSQL.
    """

    url: str | None
    command: str
    environ: Mapping[str, str]
    on_progress: OnProgress
    definition: Definition | None = None

    @property
    def _file_options(self) -> tuple[str, ...]:
        definition = self.definition
        if definition and (definition.postgres.admin or definition.connect.auth != ConnectAuth()):
            return definition.selected_by
        return ()

    def fetch_definition(self, name: str | None, slot: str | None) -> Definition:
        """Derive a definition from the connector `name`, or from `slot` if only a slot is given.

        By default, the cluster's only connector is used. Raises UsageError if the command does not support
        that connector or slot, and Unreachable if a server does not respond.
        """
        if slot and not name:
            return self._observe_slot(slot)
        access = access_from(self.environ, self.url, definition=self.definition)
        configs = self._fetch_configs(access)
        ours = [found for found, config in configs.items() if _reads_postgres(config)]
        there = ", ".join(ours) or "there is none"
        if name is None and len(ours) != 1:
            raise UsageError(f"{self.command} works on one connector", remedy=f"pass --connector ({there})")
        name = name or ours[0]
        if name not in ours:
            problem = "is not Debezium's connector for PostgreSQL" if name in configs else "does not exist"
            raise UsageError(
                f"connector {name} {problem}", remedy=f"specify one that reads PostgreSQL ({there})"
            )
        return self._observe_connector(
            _without_wrong_guess(access), name, configs[name], slot, one_server=True
        )

    def fetch_definitions(self) -> DefinitionSet:
        """Return a definition for each PostgreSQL connector. Raises UsageError if there are none.

        For `outboxctl status`, the result also covers the slots that no connector reads. If Kafka Connect is
        down, it covers all slots.
        """
        access = access_from(self.environ, self.url, definition=self.definition)
        try:
            stored = self._fetch_configs(access)
        except ConnectIsDown as error:
            if self.command != "status" or not (at_risk := self.find_slots_most_at_risk(None)):
                raise
            return DefinitionSet((*at_risk, *_find_unread_slots(at_risk)), {CONNECT_OUTAGE: error.cause})

        configs = {name: config for name, config in stored.items() if _reads_postgres(config)}
        if not configs:
            raise UsageError("there is no Debezium connector for PostgreSQL", where=access.connect.url)
        first, *others = {server_of(config): config for config in configs.values()}.values()
        one_server = all(source_server.is_same_server(first, other) for other in others)
        access = _without_wrong_guess(access)
        asked = {
            name: background_thread.start(
                partial(self._observe_connector, access, name, config, None, one_server)
            )
            for name, config in configs.items()
        }
        pending = set(asked.values())
        while finished := wait(pending, time_limits.FLEET_LOOKUP, FIRST_COMPLETED).done:
            pending -= finished
        definitions: dict[str, Definition] = {}
        rejected = {}
        for name, answer in asked.items():
            try:
                found = _result(answer)
            except OutboxError as error:
                rejected[f"connector {name}"] = error
                continue
            unique = found.pipeline + (f"_{len(definitions)}" if found.pipeline in definitions else "")
            definitions[unique] = replace(found, pipeline=unique)
        slots = _find_unread_slots(list(definitions.values())) if self.command == "status" else []
        return DefinitionSet((*definitions.values(), *slots), rejected)

    def find_slots_most_at_risk(self, name: str | None) -> list[Definition]:
        """Return one logical slot for each server that the user configured, without querying Connect.

        If `name` is given, that slot is returned. Otherwise the slot that retains the most WAL is chosen, and
        inactive slots take priority over active ones. Unreachable servers are skipped.
        """
        found: dict[object, Definition] = {}
        for login in logins.of_operator(self.environ, self.definition):
            with suppress(OutboxError, psycopg.Error), _open_any_database(login) as conn:
                ((_, port, system_identifier, _),) = conn.execute(sql.get("read_server_address"))
                slots = [
                    slot
                    for slot in catalog.read_slots(conn).values()
                    if slot.kind == "logical" and not slot.temporary and name in (None, slot.name)
                ]
                if slots:
                    first = min(slots, key=lambda slot: (slot.active, slot.lost, slot.restart_lsn or 0))
                    if not _is_admitted(login, first.database):  # any database shows its WAL and time left
                        first = replace(first, database=conn.info.dbname)
                    found.setdefault((system_identifier, port), _of_slot(conn, login.value, first))
        return list(found.values())

    def find_connector_login(self, name: str, *, as_admin: bool) -> Secret:
        """Return the connection string for a connector's database.

        With `as_admin`, the definition's postgres.admin is tried first. Raises UnknownServer if the
        connection may have reached a different server than the connector uses.
        """
        access = access_from(self.environ, self.url, definition=self.definition)
        with ConnectClient(access.connect) as client:
            connector = survey.with_defaults(name, client.stored_config(name) or {}, {})

        login = self._find_login(connector, access, one_server=True, as_admin=as_admin)
        if login.doubt is not None:
            raise login.doubt
        return Secret(login.conninfo)

    def _fetch_configs(self, access: ServerAccess) -> dict[str, dict[str, str]]:
        try:
            with ConnectClient(access.connect) as client:
                return client.stored_configs()
        except (LoginFailed, AccessDenied):
            raise
        except Unreachable as error:
            raise ConnectIsDown(error) from error

    def _observe_connector(
        self, access: ServerAccess, name: str, stored: Mapping[str, str], slot: str | None, one_server: bool
    ) -> Definition:
        connector = survey.with_defaults(name, stored, {"slot.name": slot} if slot else {})
        if not connector.view.get("slot.name"):
            problem = "slot.name is a reference that only Kafka Connect can resolve"
            raise UsageError(
                problem, where=f"connector {name}", remedy="specify it with --connector and --slot"
            )
        login = self._find_login(connector, access, one_server)
        if login.doubt is not None and self.command not in _WORK_ON_ANY_SERVER:
            raise login.doubt
        admin = login.conninfo
        needs_outbox = self.command not in POSSIBLE[Capture.TABLES]
        found = None
        if needs_outbox or (login.verified and connector.view.routers and connector.uses_pgoutput):
            with suppress(*(() if needs_outbox else (OutboxError, psycopg.Error))):
                found = self._observe_outbox(access, name, stored, admin)
        found = found or replace(
            self._observe_tables(access, connector, admin), unverified_server=not login.verified
        )
        # An address from the environment may contain a password, and need not be repeated.
        url = () if self.url == self.environ.get(URL_VARIABLE) else ("--url", str(self.url))
        return replace(
            found,
            destination=replace(found.kafka, client=access.kafka.client),
            source=f"/{access.connect.url}/{name}",
            observed=True,
            selected_by=("--connector", name, *url, *(("--slot", slot) if slot else ()), *self._file_options),
        )

    def _observe_outbox(
        self, access: ServerAccess, name: str, stored: Mapping[str, str], admin: str
    ) -> Definition:
        connector = survey.existing_connector(name, stored, {})
        with (
            ConnectClient(access.connect, timeout=time_limits.SAMPLE_ANSWER) as client,
            _open_session(Secret(admin), connector.config["database.dbname"]) as conn,
        ):
            found = survey.read(conn, client, connector)
        environ = {
            **self.environ,
            **access.secrets,
            logins.admin_variable(connector.view, self.environ): admin,
        }
        described = describe(found, AdoptionChoices(access.keys, correct=False), environ).definition
        return replace(described, connect=replace(described.connect, auth=access.connect.auth))

    def _observe_tables(self, access: ServerAccess, connector: ExistingConnector, admin: str) -> Definition:
        view = connector.view
        slot = view.get("slot.name")
        database = view.get("database.dbname") or _locate(admin, slot)[1]
        base = _bare(connector.name, admin, slot, database)
        login = replace(base.postgres.connector, user=view.get("database.user"))
        topic = f"{view.get('topic.prefix')}.{survey.ANY_TOPIC}"
        config = {**connector.stored, "slot.name": slot, "database.dbname": database}
        return replace(
            base,
            captured=Capture.TABLES,
            postgres=replace(base.postgres, login=login, publication=view.get("publication.name")),
            connect=replace(access.connect, connector=connector.name, config=config, adopted=True),
            destination=replace(access.kafka, topic=topic),
        )

    def _observe_slot(self, slot: str) -> Definition:
        if self.command not in POSSIBLE[Capture.UNKNOWN]:
            raise UsageError(f"{self.command} needs more than --slot", remedy="pass --connector and --url")
        admin = logins.from_environment(self.environ, self.definition).value
        server, database = _locate(admin, slot)
        return replace(
            _bare(slot, admin, slot, database),
            source=f"/{server}/{slot}",
            selected_by=("--slot", slot, *self._file_options),
        )

    def _find_login(
        self, connector: ExistingConnector, access: ServerAccess, one_server: bool, *, as_admin: bool = False
    ) -> _ObservedLogin:
        """Return the first connection string that is verified to reach the connector's server.

        If no candidate can be verified, the first candidate that reached any server is used. The last resort
        is the user's own connection string.
        """
        connect = replace(access.connect, connector=connector.name, config=connector.config)
        candidates = source_login.list_candidates(
            connector.view,
            self.environ,
            connect.url,
            self.definition,
            one_server=one_server,
            as_admin=as_admin,
        )

        verify = partial(source_server.verify, connect=connect, environ=self.environ)
        chosen = source_login.choose(candidates, connector.config, verify)
        if chosen.login is not None:
            if chosen.login.is_connectors_own:
                host = tls_settings.parse(chosen.login.conninfo)["host"]
                self.on_progress(f"{connector.name}: using the connector's own login, at {host}")
            return _ObservedLogin(chosen.login.conninfo.value, verified=True)

        of_operator = [login.conninfo for login in candidates if not login.is_connectors_own]
        if not (one_server and of_operator):
            self.on_progress(f"{connector.name}: {_why_not_own(chosen)}; {logins.remedy(connector.view)}")
        for login, error in chosen.failures:
            if isinstance(error, UnknownServer):
                return _ObservedLogin(login.conninfo.value, verified=False, doubt=error)

        unverified = of_operator[0] if of_operator else logins.from_environment(self.environ, self.definition)
        return _ObservedLogin(unverified.value, verified=False)


def _why_not_own(chosen: source_login.ChosenLogin) -> str:
    errors = [error for login, error in chosen.failures if login.source is LoginSource.CONNECTOR]
    if not errors:
        return "only Kafka Connect can resolve the connector's credentials"
    if isinstance(errors[0], UnknownServer):
        return "the connector's address may lead to a different server when used from this machine"
    return f"the connector's connection settings do not work from this machine ({errors[0].problem})"


def _reads_postgres(config: Mapping[str, str]) -> bool:
    return config.get("connector.class", "").rpartition(".")[2] in ("PostgresConnector", "Postgres")


def _without_wrong_guess(access: ServerAccess) -> ServerAccess:
    """Discard a guessed Kafka address unless it can be verified, so that no finding is based on it."""
    if access.kafka_is_guessed and not is_cluster_of(access.connect, access.kafka):
        return replace(access, kafka=replace(access.kafka, client={}))
    return access


def _open_session(conninfo: Secret, database: str | None) -> Connection:
    return postgres.open_admin_session(conninfo, database, answer_seconds=time_limits.POSTGRES_FIRST_ANSWER)


def _result(answer: Future[Definition]) -> Definition:
    try:
        return answer.result(timeout=0)
    except OutboxError:
        raise
    except TimeoutError:
        problem = f"the connector's servers did not respond within {time_limits.FLEET_LOOKUP:g} s"
        raise Unreachable(problem, remedy="inspect it separately with --connector") from None
    except psycopg.Error as error:
        raise postgres.failure(error) from error
    except Exception as error:
        problem = f"it cannot be read: {type(error).__name__}: {error}"
        raise Failed(problem, remedy="inspect it separately with --connector and --debug") from error


def _find_unread_slots(connectors: Sequence[Definition]) -> list[Definition]:
    """Return a definition for each slot that is on a connector's server but is not read by any connector."""
    read = {one.postgres.slot for one in connectors}
    by_login = {one.postgres.admin.value: one for one in connectors if not one.unverified_server}
    found: dict[str, Definition] = {}
    for admin, connector in by_login.items():
        # An unreachable server is already reported in its connector's status line.
        with (
            suppress(OutboxError, psycopg.Error),
            _open_session(Secret(admin), connector.postgres.database) as conn,
        ):
            ((_, port, system_identifier, _),) = conn.execute(sql.get("read_server_address"))
            for slot in catalog.read_slots(conn).values():
                if slot.name not in read and not slot.temporary:
                    # Two logins may reach one server by different addresses.
                    found.setdefault(f"{system_identifier}:{port}/{slot.name}", _of_slot(conn, admin, slot))
    return list(found.values())


def _of_slot(conn: Connection, admin: str, slot: catalog.Slot) -> Definition:
    bare = _bare(f"slot_{slot.name}", admin, slot.name, slot.database or conn.info.dbname)
    return replace(
        bare,
        source=f"/{conn.info.host}:{conn.info.port}/{slot.name}",
        selected_by=("--slot", slot.name),
    )


def _is_admitted(login: Secret, database: str | None) -> bool:
    try:
        _open_session(login, database).close()
    except OutboxError:
        return False
    return True


def _open_any_database(login: Secret) -> Connection:
    """Connect to the database in `login`, falling back to `postgres` if it does not exist."""
    try:
        return _open_session(login, None)
    except Unreachable as error:
        if error.code != NO_SUCH_OBJECT:
            raise
        return _open_session(login, "postgres")


def _locate(admin: str, slot: str) -> tuple[str, str]:
    with _open_any_database(Secret(admin)) as conn:
        live = catalog.read_slot(conn, slot)
        return f"{conn.info.host}:{conn.info.port}", (live and live.database) or conn.info.dbname


def _bare(name: str, admin: str, slot: str, database: str) -> Definition:
    base = loading.loads(json.dumps(_DEFAULTS), source=name, environ={})
    login = replace(base.postgres.connector, database=database, user="")
    return replace(
        base,
        pipeline=pipeline_name(name),
        captured=Capture.UNKNOWN,
        observed=True,
        postgres=replace(
            base.postgres, admin=Secret(admin), database=database, login=login, slot=slot, failover=False
        ),
        connect=replace(base.connect, url="", connector="", adopted=True),
        destination=replace(base.kafka, client={}),
    )
