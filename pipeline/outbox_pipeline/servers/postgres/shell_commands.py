"""Add options to suggested commands, so that they act on the pipeline and server that the user selected."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import Final, Self

from psycopg import ProgrammingError
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from outbox_connectors.definition import Capture, Definition
from outbox_connectors.findings import NextStep
from outbox_connectors.shared.text import shell
from outbox_connectors.shared.text.masking import Secret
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
ADOPT: Final = "outboxctl adopt"
NEW_SNAPSHOT: Final = NextStep(
    "the changes in the gap cannot be read again. Take a new snapshot of the tables. A snapshot omits rows "
    "that were deleted in the gap, so also rebuild or reconcile any data derived from those rows. "
    "See docs/how-to/watch-debezium.md"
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
_PSQL_ON_PRIMARY: Final = shell.command("psql -d {}", _PRIMARY)


class _WritingCommand(str):
    """A psql command that a standby rejects."""

    __slots__ = ()


def psql(*statements: str | shell.ShellVariable, writes: bool = False, stop_on_error: bool = False) -> str:
    """Return a shell-quoted psql command that runs each statement in a separate transaction.

    The command sets `search_path` with a statement, because a pooler may reject or ignore a connection
    option. `CommandTarget.address` adds the server and the database.

    Set `writes` if a standby would reject a statement. ALTER SYSTEM works there, and is meant for that
    server.
    """
    options: list[object] = ["-v", "ON_ERROR_STOP=1"] if stop_on_error else []
    for statement in (f"SET {step_sql.SEARCH_PATH}", *statements):
        options += ["-c", statement]
    command = shell.command("psql {}", options)
    return _WritingCommand(command) if writes else command


def for_standby(step: NextStep) -> NextStep:
    """Adapt a step for a standby server, by directing the psql commands that write to the primary."""
    commands = tuple(
        _PSQL_ON_PRIMARY + command.removeprefix("psql") if isinstance(command, _WritingCommand) else command
        for command in step.commands
    )
    if commands == step.commands:
        return step
    advice = "set PG_PRIMARY='host=HOST port=PORT' to the primary, because this server is a standby"
    return NextStep(
        f"{step.advice}. Before you run the command, {advice}" if step.advice else advice, commands
    )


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
        if not self.has_file and step.commands == (ADOPT,):
            return replace(step, commands=(self.adoption()[1],))
        if self.external and any(command.split()[1] == "connectors" for command in step.commands):
            advice = step.advice or "look at the connector's state and log"
            return NextStep(f"in the service that runs the connector: {advice}")

        possible = tuple(takewhile(self._can_run, step.commands))
        commands = tuple(map(self._addressed, possible))
        if possible == step.commands:
            return replace(step, commands=commands)

        if self.capture is not Capture.OUTBOX:
            return _without_outbox(step, {command.split()[1] for command in step.commands})
        file, adopt = self.adoption()
        advice = (
            f"the repair needs a definition file, which outboxctl adopt writes without changing any server. "
            f"Review {file}, then run outboxctl status with -f instead of --connector"
        )
        if commands and step.advice:  # these commands do change something, and need their explanation
            advice = f"{step.advice}. The rest of {advice}"
        return NextStep(advice, (*commands, adopt))

    def adoption(self) -> tuple[str, str]:
        """Return a name for the definition file of the selected connector, and the command that writes it."""
        file = re.sub(r"[^\w-]", "_", self.options[1]) + ".yaml"  # a connector's name may be a path
        connector = tuple(takewhile("-f".__ne__, self.options))  # for adopt, -f is the file to write
        return file, shell.command("outboxctl -f {} adopt {}", file, connector)

    def _can_run(self, command: str) -> bool:
        program, name, *_ = command.split()
        if program != "outboxctl" or self.has_file:
            return True
        if name == "write-off" and self.capture is Capture.OUTBOX:
            return False  # without a definition file it does not reach the rows
        return name in POSSIBLE.get(self.capture, WITHOUT_FILE) and "connectors register" not in command

    def _addressed(self, command: str) -> str:
        if command.startswith(_PSQL_ON_PRIMARY):
            parameters = conninfo_to_dict(self.conninfo)
            shared = {key: value for key, value in parameters.items() if key not in _OF_ONE_SERVER}
            conninfo = make_conninfo("", **shared, target_session_attrs="primary")
            on_primary = shell.command("psql -d {}", replace(_PRIMARY, suffix=f" {conninfo}"))
            return on_primary + command.removeprefix(_PSQL_ON_PRIMARY)

        program, _, rest = command.partition(" ")
        if program == "outboxctl":
            program = shell.as_invoked(shell.command("outboxctl {}", self.options))
        elif program == "psql" and not self.server_named:
            program = shell.command("psql -d {}", replace(_SERVER, suffix=f" {self.conninfo}"))
        elif program == "psql" and self.conninfo:
            program = shell.command("psql -d {}", self.conninfo)
        else:
            return command
        return f"{program} {rest}"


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
