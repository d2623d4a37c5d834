"""Add options to suggested commands, so that they act on the pipeline and server that the user selected."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import Final, Self, TypeGuard

from psycopg import ProgrammingError
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from outbox_connectors.definition import Capture, Definition
from outbox_connectors.findings import NextStep
from outbox_connectors.shared.text import shell
from outbox_connectors.shared.text.masking import Secret
from outbox_connectors.shared.text.shell import Command, Outboxctl, outboxctl, sentence
from outbox_pipeline.servers.postgres import logins, step_sql

# The commands of outboxctl that work with --connector instead of a definition file.
WITHOUT_FILE: Final = (
    "status",
    "watch",
    "failover-check",
    "slots",
    "audit",
    "doctor",
    "tail",
    "alerts",
    "runbook",
    "connectors",
    "adopt",
    "write-off",
)
_ON_ANY_SLOT: Final = (
    "status",
    "watch",
    "failover-check",
    "slots",
    "doctor",
    "alerts",
    "runbook",
    "write-off",
)
# The commands that work without an outbox.
POSSIBLE: Final = {Capture.TABLES: (*_ON_ANY_SLOT, "connectors"), Capture.UNKNOWN: _ON_ANY_SLOT}
ADOPT: Final = outboxctl("adopt")
NEW_SNAPSHOT: Final = NextStep(
    "the changes in the gap cannot be read again. Take a new snapshot of the tables. A snapshot omits rows "
    "that were deleted in the gap, so also rebuild or reconcile any data derived from those rows. "
    "See docs/how-to/existing/watch-debezium.md"
)
# The libpq parameters that lead to the same server as the same user. None of them is a secret.
_OF_ONE_SERVER: Final = ("host", "hostaddr", "port", "target_session_attrs")
_ADDRESS: Final = (
    *("service", "user", *_OF_ONE_SERVER),
    *("sslmode", "sslrootcert", "sslcert", "sslkey", "sslcrl", "sslcrldir", "ssl_min_protocol_version"),
    *("channel_binding", "require_auth", "gssencmode"),
)
_SERVER: Final = shell.ShellVariable(
    "PG_SERVER", "set it to host=HOST port=PORT of the server that the connector reads"
)
_PRIMARY: Final = shell.ShellVariable("PG_PRIMARY", "set it to host=HOST port=PORT of the primary")


@dataclass(frozen=True, slots=True)
class Psql(Command):
    """A psql command. `words` are its options, apart from the connection string `server`."""

    writes: bool = False  # a standby rejects it
    on_primary: bool = False  # the selected server is a standby, so the user has to name the primary
    server: str | shell.ShellVariable = ""

    def __str__(self) -> str:
        program = shell.command("psql -d {}", self.server) if self.server else "psql"
        return " ".join((str(program), *self.words))


def psql(*statements: str | shell.ShellVariable, writes: bool = False, stop_on_error: bool = False) -> Psql:
    """Return a psql command that runs each statement in a separate transaction.

    The command sets `search_path` with a statement, because a pooler may reject or ignore a connection
    option. `CommandTarget.address` adds the server and the database.

    Set `writes` if a standby would reject a statement. ALTER SYSTEM works there, and is meant for that
    server.
    """
    options: list[object] = ["-v", "ON_ERROR_STOP=1"] if stop_on_error else []
    for statement in (f"SET {step_sql.SEARCH_PATH}", *statements):
        options += ["-c", statement]
    return Psql(shell.command("{}", options).words, writes)


def for_standby(step: NextStep) -> NextStep:
    """Adapt a step for a standby server, by directing the psql commands that write to the primary."""
    commands = tuple(
        replace(command, on_primary=True, server=_PRIMARY) if _needs_primary(command) else command
        for command in step.commands
    )
    if commands == step.commands:
        return step
    advice = "set PG_PRIMARY='host=HOST port=PORT' to the primary, because this server is a standby"
    return NextStep(
        sentence("{}. Before you run the command, {}", step.advice, advice) if step.advice else advice,
        commands,
    )


def _needs_primary(command: Command) -> TypeGuard[Psql]:
    return isinstance(command, Psql) and command.writes and not command.on_primary


@dataclass(frozen=True, slots=True)
class CommandTarget:
    """The pipeline that suggested commands must act on.

    `options` are the global outboxctl options that select the pipeline, and `conninfo` is psql's connection
    string for its database. `server_named` is False if the server's address comes only from a connector. psql
    would send the user's password to that address, so the user then has to supply the server.
    """

    options: tuple[str, ...] = ()
    conninfo: str = ""
    capture: Capture = Capture.OUTBOX
    external: bool = False  # `outboxctl connectors` cannot reach the connector
    server_named: bool = True

    @classmethod
    def of(cls, definition: Definition) -> Self:
        """Build the target for a definition. Passwords are omitted."""
        return replace(
            cls.of_login(definition.postgres.admin, definition.postgres.database),
            options=definition.selected_by,
            capture=definition.ownership.capture,
            external=not definition.connect.has_api,
        )

    @classmethod
    def of_login(cls, login: Secret, database: str) -> Self:
        """Build a target that applies only to psql commands. Passwords are omitted."""
        try:
            admin = conninfo_to_dict(login.value)
        except ProgrammingError:  # the attempt to connect reports it
            admin = {}
        server_named = not logins.is_connectors_own(admin)
        address: dict[str, str | int | None] = {
            key: admin[key] for key in _ADDRESS if key in admin and server_named
        }
        return cls(conninfo=make_conninfo("", **address, dbname=database or None), server_named=server_named)

    @property
    def has_file(self) -> bool:
        """Whether the user selected a definition file, rather than `--connector` or `--slot`."""
        return self.options[:1] not in (("--connector",), ("--slot",))

    def address(self, step: NextStep) -> NextStep:
        """Return the step with this target's options added to its outboxctl and psql commands.

        With --connector, there is no definition file. The first command that needs a file, and all commands
        after it, are then replaced with `outboxctl adopt`. All commands are dropped if the step needs a
        nonexistent outbox or the REST API of an external connector.
        """
        names = {command.name for command in step.commands if isinstance(command, Outboxctl)}
        if not self.has_file and step.commands == (ADOPT,):
            return replace(step, commands=(self.adoption()[1],))
        if self.external and "connectors" in names:
            advice = step.advice or "look at the connector's state and log"
            return NextStep(sentence("in the service that runs the connector: {}", advice))

        commands = tuple(map(self.addressed, takewhile(self._can_run, step.commands)))
        if len(commands) == len(step.commands):
            return replace(step, commands=commands)

        if self.capture is not Capture.OUTBOX:
            return _without_outbox(step, names)
        file, adopt = self.adoption()
        advice = sentence(
            "the repair needs a definition file, which {} writes without changing any server. "
            "Review {}, then run {} with -f instead of --connector",
            ADOPT,
            file,
            outboxctl("status"),
        )
        if commands and step.advice:  # these commands do change something, and need their explanation
            advice = sentence("{}. The rest of {}", step.advice, advice)
        return NextStep(advice, (*commands, adopt))

    def addressed(self, command: Command) -> Command:
        """Return a command that acts on this target. An outboxctl command keeps the options that it has."""
        if isinstance(command, Outboxctl):
            return command if command.options else command.with_options(self.options)
        if not isinstance(command, Psql):
            return command

        if command.on_primary:
            parameters = conninfo_to_dict(self.conninfo)
            shared = {key: value for key, value in parameters.items() if key not in _OF_ONE_SERVER}
            conninfo = make_conninfo("", **shared, target_session_attrs="primary")
            return replace(command, server=replace(_PRIMARY, suffix=f" {conninfo}"))
        server = self.conninfo if self.server_named else replace(_SERVER, suffix=f" {self.conninfo}")
        return replace(command, server=server)

    def adoption(self) -> tuple[str, Outboxctl]:
        """Return a name for the definition file of the selected connector, and the command that writes it."""
        file = re.sub(r"[^\w-]", "_", self.options[1]) + ".yaml"  # a connector's name may be a path
        connector = tuple(takewhile("-f".__ne__, self.options))  # for adopt, -f is the file to write
        return file, outboxctl("adopt {}", connector).with_options(("-f", file))

    def _can_run(self, command: Command) -> bool:
        if not isinstance(command, Outboxctl) or command.options or self.has_file:
            return True
        if command.name == "write-off" and self.capture is Capture.OUTBOX:
            return False  # without a definition file it does not reach the rows
        is_registration = command.words[:2] == ("connectors", "register")
        return command.name in POSSIBLE.get(self.capture, WITHOUT_FILE) and not is_registration


def _without_outbox(step: NextStep, commands: set[str]) -> NextStep:
    """Return advice in place of a step that needs an outbox. `commands` are names such as "recover"."""
    if "recover" in commands:
        return NEW_SNAPSHOT
    if "audit" in commands:
        return NextStep(
            f"find out who changed the offset or the slot. If changes were skipped, {NEW_SNAPSHOT.advice}"
        )
    if "connectors" in commands:
        return NextStep(step.advice)
    return NextStep("correct this in the configuration of the connector or its database")
