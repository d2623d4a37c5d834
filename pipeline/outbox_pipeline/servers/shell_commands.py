"""Build safely quoted shell commands to suggest to the user in messages."""

from __future__ import annotations

import shlex
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import Final, Self

from psycopg import ProgrammingError
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from outbox_connectors.definition import Capture, Definition
from outbox_connectors.findings import NextStep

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
)
_ON_ANY_SLOT: Final = ("status", "watch", "failover-check", "slots", "doctor", "alerts", "runbook")
# The commands that work without an outbox.
POSSIBLE: Final = {Capture.TABLES: (*_ON_ANY_SLOT, "connectors"), Capture.UNKNOWN: _ON_ANY_SLOT}
NEW_SNAPSHOT: Final = NextStep(
    "the changes in the gap cannot be read again: the reader needs a new snapshot of its tables. Rows that "
    "were deleted in the gap are not in a snapshot, so rebuild or reconcile whatever was derived from them; "
    "see docs/how-to/watch-debezium.md"
)
# The libpq parameters that lead to the same server as the same user. None of them is a secret.
_ADDRESS: Final = (
    *("service", "host", "hostaddr", "port", "user", "target_session_attrs"),
    *("sslmode", "sslrootcert", "sslcert", "sslkey", "channel_binding"),
)


def shell_word(text: str) -> str:
    """Quote a string as a single shell argument.

    A string with control characters is written in the $'...' syntax of bash and zsh. Any quote character in
    such a string becomes an octal escape. A shell that lacks this syntax then gets the wrong text, but cannot
    mistake any of it for a command.
    """
    if text.isprintable():
        return text if shlex.quote(text) == text else "'" + text.replace("'", r"'\''") + "'"
    return "$'" + "".join(_octal_if_special(byte) for byte in text.encode(errors="replace")) + "'"


def _octal_if_special(byte: int) -> str:
    return chr(byte) if 0x20 <= byte < 0x7F and byte not in b"'\\" else f"\\{byte:03o}"


def psql(*statements: str) -> str:
    """Return the psql command that runs each statement in a transaction of its own, quoted for a shell.

    `CommandTarget.address` adds the server and the database.
    """
    return " ".join(("psql", *(f"-c {shell_word(statement)}" for statement in statements)))


@dataclass(frozen=True, slots=True)
class CommandTarget:
    """The pipeline that suggested commands must act on.

    `options` are the global options of outboxctl that select it. `conninfo` leads psql to its database.
    """

    options: tuple[str, ...] = ()
    conninfo: str = ""
    capture: Capture = Capture.OUTBOX
    external: bool = False  # `outboxctl connectors` cannot reach the connector

    @classmethod
    def of(cls, definition: Definition) -> Self:
        """Return the target of a definition. It contains no password."""
        try:
            admin = conninfo_to_dict(definition.postgres.admin.value)
        except ProgrammingError:  # the attempt to connect reports it
            admin = {}
        address = {key: admin[key] for key in _ADDRESS if key in admin}
        return cls(
            definition.selected_by,
            make_conninfo("", **address, dbname=definition.postgres.database or None),
            definition.ownership.capture,
            external=not definition.connect.has_api,
        )

    def address(self, step: NextStep) -> NextStep:
        """Return the step with this target named in its outboxctl and psql commands.

        With --connector, the first command that needs a definition file, and all after it, are replaced with
        the command that writes such a file. Without an outbox, a step that needs one becomes advice. So
        does a step that needs the API of an external connector.
        """
        if self.external and any(command.split()[1] == "connectors" for command in step.commands):
            advice = step.advice or "look at the connector's state and log"
            return NextStep(f"in the service that runs the connector: {advice}")
        possible = tuple(takewhile(self._can_run, step.commands))
        commands = tuple(map(self._addressed, possible))
        if possible == step.commands:
            return replace(step, commands=commands)
        if self.capture is not Capture.OUTBOX:
            return _without_outbox(step, {command.split()[1] for command in step.commands})
        file = f"{self.options[1]}.yaml"
        adopt = " ".join(map(shell_word, ("outboxctl", "-f", file, "adopt", *self.options)))
        advice = (
            f"the repair needs a definition file, which adopt writes without changing any server: review "
            f"{file}, then ask for the status with -f instead of --connector"
        )
        return NextStep(advice, (*commands, adopt))

    def _can_run(self, command: str) -> bool:
        program, name, *_ = command.split()
        if program != "outboxctl" or self.options[:1] not in (("--connector",), ("--slot",)):
            return True
        return name in POSSIBLE.get(self.capture, WITHOUT_FILE) and "connectors register" not in command

    def _addressed(self, command: str) -> str:
        program, _, rest = command.partition(" ")
        options = {"outboxctl": self.options, "psql": ("-d", self.conninfo) if self.conninfo else ()}
        return " ".join((program, *map(shell_word, options.get(program, ())), rest))


def _without_outbox(step: NextStep, commands: set[str]) -> NextStep:
    if "recover" in commands:
        return NEW_SNAPSHOT
    if "audit" in commands:
        return NextStep(
            f"find out who changed offset or slot. If changes were skipped, {NEW_SNAPSHOT.advice}"
        )
    if "connectors" in commands:
        return NextStep(step.advice)
    return NextStep("correct this where the connector and its database are set up")
