"""Parse the responses of Kafka Connect's REST API."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from outbox_connectors.connector.harmless_values import shown_message
from outbox_connectors.shared.text.masking import without_passwords

# Exceptions from these packages report only that a socket failed. The host is in the wrapping exception.
_SOCKET_PACKAGES = ("java.net.", "java.io.", "java.nio.", "javax.net.")
_LOGIN_ERRORS = {
    "database.password": r"password authentication failed|no password was provided|password is an empty",
    "database.user": r'role ".*" (does not exist|is not permitted to log in)|permission denied for database',
    "database.dbname": r'database ".*" does not exist',
}
_EXCEPTION_CLASS = re.compile(r"^(?:Caused by: )?[\w.$]+(?:Exception|Error)(?=:|$)", re.MULTILINE)
_WITHHELD = "the message may hold a secret, and is hidden until the connector's configuration can be read"
_REFERENCE = re.compile(r"\$\{[^{}:]+:[^{}]+\}")
# Debezium prints its whole offset, which `connectors offsets show` shows in a readable form.
_OFFSET = re.compile(r"PostgresOffsetContext \[.{0,2000}\], but")
_PLUGIN = re.compile(r"PluginDesc\{klass=class ([\w.$]+)[^{}]*\}")

# These patterns match both a rejected configuration or connection and the stack trace of a failed task.
MISSING_CLASS = (
    r"Class \S+ could not be found|Failed to find any class that implements|is not a recognizable type"
)
INSTALL_CLASS = (
    "install the plug-in that provides the class in a folder under plugin.path on every worker, and restart "
    "the workers. If it is installed already, correct the class name"
)
# PgBouncer before 1.23 and RDS Proxy reject a replication connection. Other poolers, such as Supabase's,
# open an ordinary session instead, in which a replication command is a syntax error in any language.
# The word replication is masked if it is also the password.
NO_REPLICATION = (
    r"(?i:unsupported startup parameter: (replication|\*\*\*))|support streaming replication mode"
    r'|["«»] ?(IDENTIFY_SYSTEM|CREATE_REPLICATION_SLOT|START_REPLICATION) ?["«»]'
)
POOLED_ADDRESS = "the connector's address is a connection pooler or proxy that does not support replication"
USE_DIRECT_ADDRESS = (
    "set database.hostname and database.port to the direct address of the PostgreSQL server (in a definition "
    "file, under postgres.connector), and register the connector again. If it has run before, add "
    "--accept-change. On Supabase, use the direct connection and its user name. On Neon, remove -pooler from "
    "the host name"
)


@dataclass(frozen=True, slots=True)
class FieldError:
    """A one-line validation error that Connect reports for a connector property."""

    field: str
    message: str


@dataclass(frozen=True, slots=True)
class TaskStatus:
    """The status of a connector task. `trace` is the full Java stack trace if the task has failed."""

    id: int
    state: str
    worker_id: str
    trace: str = field(default="", repr=False)

    @property
    def trace_line(self) -> str:
        return trace_line(self.trace)

    @property
    def exceptions(self) -> tuple[str, ...]:
        return exceptions(self.trace)


@dataclass(frozen=True, slots=True)
class ConnectorStatus:
    """A connector and its tasks. RUNNING does not prove that events are delivered."""

    name: str
    state: str
    worker_id: str
    tasks: tuple[TaskStatus, ...]
    version: str = ""  # of the connector's plug-in; empty before Kafka Connect 4.1
    trace: str = field(default="", repr=False)

    @property
    def trace_line(self) -> str:
        """The root cause from the stack trace of the connector or its first failed task, as one line."""
        return trace_line(self.trace) or next((t.trace_line for t in self.tasks if t.trace), "")

    @property
    def exceptions(self) -> tuple[str, ...]:
        """The exceptions in the connector's own stack trace. Task failures are not included.

        The outermost exception comes first.
        """
        return exceptions(self.trace)

    @property
    def failed(self) -> bool:
        return "FAILED" in (self.state, *(task.state for task in self.tasks))

    @property
    def stopped(self) -> bool:
        """Whether the connector is STOPPED and has no tasks, so that its offsets can be changed."""
        return self.state == "STOPPED" and not self.tasks


@dataclass(frozen=True, slots=True)
class SourceOffset:
    """The WAL positions that Connect has stored for a Debezium PostgreSQL connector, as integers.

    `lsn_proc` is where Debezium resumes reading. `lsn_commit` is the last commit that Debezium read. A
    position is None if the stored value is missing or not a number (Connect accepts any value in a PATCH).
    """

    server: str  # Debezium's topic.prefix
    lsn: int | None
    lsn_proc: int | None
    lsn_commit: int | None
    message_type: str  # BEGIN, COMMIT, INSERT, MESSAGE, ...; empty when unknown
    snapshot: bool  # a snapshot was under way
    raw: Mapping[str, Any]

    @property
    def resume_at(self) -> int | None:
        """The WAL position from which Debezium resumes reading after a restart.

        This is the offset's `lsn_proc` field. If that field is missing, the `lsn` field is used.
        """
        return self.lsn if self.lsn_proc is None else self.lsn_proc

    @property
    def incremental_snapshot(self) -> bool:
        return bool(self.raw.get("incremental_snapshot_collections"))

    @property
    def written_at(self) -> float | None:
        """The offset's timestamp in epoch seconds, which is the time of a transaction or a snapshot."""
        at = _position(self.raw.get("ts_usec"))
        return at / 1e6 if at is not None and 0 < at < 2**63 else None

    @property
    def committed_at(self) -> float | None:
        """The time at which the transaction at this offset committed, or None if unknown.

        The time is in epoch seconds on the database server's clock. It is None if the offset points to a
        logical message, because Debezium may then store the time of an earlier transaction (measured on
        Debezium 3.7.0.Final).
        """
        at = _position(self.raw.get("ts_usec"))
        return at / 1e6 if at is not None and self.message_type in ("BEGIN", "INSERT", "COMMIT") else None


def with_masked_traces(status: ConnectorStatus, config: Mapping[str, str] | None) -> ConnectorStatus:
    """Mask the values of `config` in the stack traces. If `config` is None, keep only the class names."""

    def masked(trace: str) -> str:
        if not trace:
            return ""
        if config is not None:
            return shown_message(trace, config)
        return "\n".join(f"{name}: {_WITHHELD}" for name in _EXCEPTION_CLASS.findall(trace)) or _WITHHELD

    tasks = tuple(replace(task, trace=masked(task.trace)) for task in status.tasks)
    return replace(status, trace=masked(status.trace), tasks=tasks)


def trace_line(trace: str) -> str:
    """Return the root cause of a Java stack trace as one line, or "" if the trace is empty.

    The root cause is the innermost exception that is not a socket error. A socket error is less informative
    than the exception that wraps it, which includes the host. Passwords in connection URLs are masked.
    """
    causes = list(_causes(trace.splitlines()))
    while len(causes) > 1 and causes[-1].startswith(_SOCKET_PACKAGES):
        causes.pop()
    return without_passwords(_short(causes[-1])) if causes else ""


def exceptions(trace: str) -> tuple[str, ...]:
    """List the exceptions of a Java stack trace as `package.Class: message`, outermost first.

    Passwords in connection URLs are masked.
    """
    return tuple(without_passwords(cause) for cause in _causes(trace.splitlines()) if cause)


def _causes(lines: Iterable[str]) -> Iterable[str]:
    """Yield the message of each exception in a Java stack trace, the outermost first."""
    cause: list[str] = []
    for line in lines:
        if line.startswith("Caused by: "):
            yield " ".join(cause)
            cause = [line.removeprefix("Caused by: ").strip()]
        elif line.strip() and not re.match(r"\s+(at |\.\.\. \d+ |Suppressed: )", line):
            cause.append(line.strip())
    if cause:
        yield " ".join(cause)


def _short(cause: str) -> str:
    """Remove the package of the exception's class: `a.b.C: text` becomes `C: text`."""
    name, separator, text = cause.partition(": ")
    text = _OFFSET.sub("the stored offset, but", text)
    return f"{name.rpartition('.')[2]}{separator}{text}" if " " not in name else cause


def explained(message: str, config: Mapping[str, str]) -> str:
    """Add a hint to an error about a missing class, or about a login with a `${...}` reference.

    If Connect cannot resolve a reference such as `${env:DB_PASSWORD}`, it sends that text itself as the
    password. This happens if the config provider is not set up, or if the variable or key does not exist
    (Kafka documentation, ConfigProvider).
    """
    if re.search(MISSING_CLASS, message):
        message = _PLUGIN.sub(r"\1", message).rstrip(".")
        return f"{message}. To fix this, {INSTALL_CLASS}"

    password, user = config.get("database.password", ""), config.get("database.user", "")
    if _REFERENCE.search(user) and user in message:
        return (
            f"{message}: the worker does not resolve {user}, the value of database.user, and sends it "
            "literally (see config.providers of the worker, and the referenced secret)"
        )
    if "password authentication failed" not in message or not _REFERENCE.search(password):
        return message
    return (
        f"{message}: either the password is wrong, or the worker cannot resolve {password} and sends it "
        "literally (see config.providers of the worker, and the referenced variable or file)"
    )


def field_at_fault(error: FieldError, config: Mapping[str, str]) -> str:
    """Return the property that caused an error. Debezium blames every failed login on `database.hostname`.

    PostgreSQL's messages are recognized only in English.
    """
    if error.field != "database.hostname":
        return error.field

    user = config.get("database.user", "")
    if _REFERENCE.search(user) and user in error.message:
        return "database.user"
    return next((key for key, words in _LOGIN_ERRORS.items() if re.search(words, error.message)), error.field)


def field_errors(body: Mapping[str, Any]) -> tuple[FieldError, ...]:
    """Extract the errors from Kafka Connect's response to a configuration validation request.

    The errors keep their order.
    """
    return tuple(
        FieldError(str(entry["value"].get("name", "")), " ".join(str(message).split()))
        for entry in body.get("configs", ())
        if entry.get("value")  # null for a property that the connector's validation has not looked at
        for message in dict.fromkeys(entry["value"].get("errors", ()))
    )


def status(body: Mapping[str, Any]) -> ConnectorStatus:
    """Parse `GET /connectors/X/status`."""
    connector = body["connector"]
    tasks = (
        TaskStatus(int(t["id"]), str(t["state"]), str(t.get("worker_id", "")), str(t.get("trace") or ""))
        for t in body.get("tasks", ())
    )
    return ConnectorStatus(
        name=str(body["name"]),
        state=str(connector["state"]),
        worker_id=str(connector.get("worker_id", "")),
        tasks=tuple(sorted(tasks, key=lambda task: task.id)),
        version=str(connector.get("version") or ""),
        trace=str(connector.get("trace") or ""),
    )


def source_offset(body: Mapping[str, Any], server: str) -> SourceOffset | None:
    """Parse `GET /connectors/X/offsets`, and return the offset stored for `server`, or None.

    Debezium stores its offset under a server name, which is the connector's `topic.prefix`. Offsets under
    other names are ignored; they can result from a typo in a manual PATCH request.
    """
    entries: Sequence[Mapping[str, Any]] = body.get("offsets", ())
    for entry in entries:
        if (entry.get("partition") or {}).get("server") == server and entry.get("offset"):
            offset: Mapping[str, Any] = entry["offset"]
            # Debezium 2.7 writes only the second of these.
            is_snapshot_over = offset.get("snapshot_completed", offset.get("last_snapshot_record")) is True
            return SourceOffset(
                server=server,
                lsn=_position(offset.get("lsn")),
                lsn_proc=_position(offset.get("lsn_proc")),
                lsn_commit=_position(offset.get("lsn_commit")),
                message_type=str(offset.get("messageType") or ""),
                snapshot=bool(offset.get("snapshot")) and not is_snapshot_over,
                raw=offset,
            )
    return None


def _position(value: object) -> int | None:
    return value if isinstance(value, int) and not isinstance(value, bool) else None
