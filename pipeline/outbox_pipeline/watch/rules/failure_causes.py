"""Identify the cause of a task failure from its stack trace. Performs no I/O.

Each cause is recognized by the class and message of one exception in the chain. Kafka's and Debezium's
messages are always in English. PostgreSQL's messages depend on lc_messages and have no SQLSTATE in the trace,
so they are recognized only in English. A failed login can be recognized in any language, because newer
versions of Debezium mark it as not retriable. The severity FATAL does not identify a cause, because a
shutdown uses it too. The patterns are tested with the traces of real failures (Debezium 3.7 and 3.8, Kafka
Connect 4.3 and 4.4, PostgreSQL 18 and 19).
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum

from outbox_pipeline.connect import answers


class FailureCause(StrEnum):
    """Why a task failed."""

    LOGIN = "login"
    PRIVILEGE = "privilege"
    NO_WAL_SENDER = "no_wal_sender"
    NO_FREE_SLOT = "no_free_slot"
    DATABASE_OUT_OF_REACH = "database_out_of_reach"
    SHUTDOWN = "shutdown"
    CONNECTION_LOST = "connection_lost"
    TOO_MANY_CONNECTIONS = "too_many_connections"
    TLS = "tls"
    POOLER = "pooler"
    CLASS_MISSING = "class_missing"
    WAL_LEVEL = "wal_level"
    PLUGIN_MISSING = "plugin_missing"
    PUBLICATION_MISSING = "publication_missing"
    PUBLICATION_OF_ALL_TABLES = "publication_of_all_tables"
    NO_TABLE_TO_PUBLISH = "no_table_to_publish"
    PUBLICATION_REFUSED = "publication_refused"
    NOT_PROMOTED = "not_promoted"
    OFFSET_GONE = "offset_gone"
    OFFSET_UNREADABLE = "offset_unreadable"
    COLUMN_MISSING = "column_missing"
    RECORD_REFUSED = "record_refused"
    REQUEST_TOO_LARGE = "request_too_large"
    RECORD_TOO_LARGE = "record_too_large"
    OUT_OF_MEMORY = "out_of_memory"
    TOPIC_RIGHT = "topic_right"
    CLUSTER_RIGHT = "cluster_right"
    TRANSACTION_RIGHT = "transaction_right"
    TRANSACTION_ABORTED = "transaction_aborted"
    KAFKA_LOGIN = "kafka_login"
    TOPIC_MISSING = "topic_missing"
    TOPIC_CREATION = "topic_creation"
    CONFIGURATION = "configuration"
    UNKNOWN = "unknown"


TOO_LARGE = (FailureCause.REQUEST_TOO_LARGE, FailureCause.RECORD_TOO_LARGE)


@dataclass(frozen=True, slots=True)
class FailurePattern:
    """Regular expressions for the exception class and message that identify a failure cause."""

    cause: FailureCause
    exception: str
    message: str = ""


# The first pattern that matches any exception of the trace decides.
PATTERNS = (
    FailurePattern(FailureCause.OUT_OF_MEMORY, r"OutOfMemoryError"),
    FailurePattern(FailureCause.REQUEST_TOO_LARGE, r"RecordTooLargeException", r"which is larger than \d+"),
    FailurePattern(FailureCause.RECORD_TOO_LARGE, r"RecordTooLargeException"),
    FailurePattern(FailureCause.POOLER, r"PSQLException", answers.NO_REPLICATION),
    FailurePattern(FailureCause.CLASS_MISSING, r"ConfigException|ConnectException", answers.MISSING_CLASS),
    FailurePattern(FailureCause.CLASS_MISSING, r"ClassNotFoundException"),
    FailurePattern(FailureCause.NO_WAL_SENDER, r"PSQLException", r"max_wal_senders"),
    FailurePattern(FailureCause.NO_FREE_SLOT, r"PSQLException", r"all replication slots are in use"),
    FailurePattern(FailureCause.PRIVILEGE, r"PSQLException", r"permission denied|must be (owner|superuser)"),
    FailurePattern(FailureCause.TOPIC_RIGHT, r"TopicAuthorizationException"),
    FailurePattern(FailureCause.CLUSTER_RIGHT, r"ClusterAuthorizationException"),
    FailurePattern(FailureCause.TRANSACTION_RIGHT, r"TransactionalIdAuthorizationException"),
    # The leader's response contains the exception's message, but not its class.
    FailurePattern(FailureCause.TRANSACTION_RIGHT, r"\w+", r"(?i)Transactional ?Id ?authorization"),
    # After a timeout, a send raises the first, and a commit the second (Kafka 4) or the third (Kafka 3).
    FailurePattern(
        FailureCause.TRANSACTION_ABORTED,
        r"InvalidProducerEpochException|InvalidTxnStateException|ProducerFencedException",
    ),
    FailurePattern(FailureCause.TOPIC_CREATION, r"ConnectException", r"^Unable to create topic"),
    FailurePattern(
        FailureCause.KAFKA_LOGIN,
        r"SaslAuthenticationException|SslAuthenticationException|IllegalSaslStateException"
        r"|UnsupportedSaslMechanismException",
    ),
    FailurePattern(FailureCause.TOPIC_MISSING, r"TimeoutException", r"^Topic .* not present in metadata"),
    FailurePattern(FailureCause.TOPIC_MISSING, r"UnknownTopicOrPartitionException"),
    FailurePattern(FailureCause.PUBLICATION_MISSING, r"ConnectException", r"^Publication autocreation is"),
    FailurePattern(FailureCause.OFFSET_GONE, r"DebeziumException", r"no longer available on the server"),
    FailurePattern(FailureCause.OFFSET_GONE, r"DebeziumException", r"has been invalidated by PostgreSQL"),
    FailurePattern(
        FailureCause.NOT_PROMOTED, r"PSQLException", r"cannot use replication slot .* for logical"
    ),
    FailurePattern(FailureCause.OFFSET_UNREADABLE, r"ClassCastException", r"cannot be cast to .*\bNumber\b"),
    FailurePattern(
        FailureCause.WAL_LEVEL,
        r"P?SQLException|DebeziumException",
        r"requires \W?wal_level|wal_level property",
    ),
    FailurePattern(
        FailureCause.PLUGIN_MISSING,
        r"PSQLException",
        r'(could not access file|library) "(decoderbufs|wal2json)"',
    ),
    FailurePattern(
        FailureCause.SHUTDOWN,
        r"PSQLException",
        r"the database system is |terminating connection (due to administrator command"
        r"|due to unexpected postmaster exit|because of crash)",
    ),
    FailurePattern(
        FailureCause.CONNECTION_LOST,
        r"PSQLException",
        r"connection failed when .*copy|^An I/O error occurred|connection has been closed"
        r"|terminating (connection|walsender)",
    ),
    FailurePattern(
        FailureCause.TOO_MANY_CONNECTIONS,
        r"PSQLException",
        r"too many (clients|connections)|remaining connection slots",
    ),
    FailurePattern(
        FailureCause.DATABASE_OUT_OF_REACH,
        r"ConnectException|SocketException|SocketTimeoutException|UnknownHostException"
        r"|NoRouteToHostException|EOFException",
        r"^(Connection (refused|reset|timed out)|Connect timed out|Read timed out|No route to host"
        r"|Network is unreachable|Broken pipe|[\w.-]+$)",
    ),
    FailurePattern(FailureCause.DATABASE_OUT_OF_REACH, r"PSQLException", r"^Connection to .* refused"),
    FailurePattern(
        FailureCause.TLS,
        r"PSQLException",
        r"^(SSL error|The server does not support SSL|Could not \w+ SSL|The hostname .* not be verified)",
    ),
    FailurePattern(
        FailureCause.LOGIN, r"ConnectException", r"^Non-retriable failure obtaining database encoding"
    ),
    FailurePattern(
        FailureCause.LOGIN,
        r"PSQLException",
        r"authentication failed|pg_hba\.conf|is not permitted to log in|requires a valid client certificate"
        r'|^The server requested .*authentication|^FATAL: (role|database) ".*" does not exist',
    ),
    FailurePattern(
        FailureCause.PUBLICATION_OF_ALL_TABLES,
        r"DebeziumException|PSQLException",
        r"^A logical publication for all tables|is defined as FOR ALL TABLES",
    ),
    FailurePattern(FailureCause.NO_TABLE_TO_PUBLISH, r"DebeziumException", r"^No table filters found"),
    FailurePattern(
        FailureCause.PUBLICATION_REFUSED, r"ConnectException", r"^Unable to \w+ filtered publication"
    ),
    FailurePattern(FailureCause.COLUMN_MISSING, r"ConnectException", r"^Unable to find \w+ field "),
    FailurePattern(FailureCause.COLUMN_MISSING, r"DataException", r" is not a valid field name"),
    FailurePattern(FailureCause.RECORD_REFUSED, r"ConnectException", r"^Tolerance exceeded in error handler"),
    FailurePattern(FailureCause.CONFIGURATION, r"ConfigException"),
    FailurePattern(FailureCause.CONFIGURATION, r"DebeziumException", r"^Guardrail limit exceeded"),
)


def cause_of(exceptions: Sequence[str]) -> FailureCause:
    """Return the failure cause for a chain of exceptions, each given as `package.Class: message`."""
    names_and_messages = [_parts(exception) for exception in exceptions]
    for pattern in PATTERNS:
        for name, message in names_and_messages:
            if re.fullmatch(pattern.exception, name) and re.search(pattern.message, message):
                return pattern.cause
    return FailureCause.UNKNOWN


def is_too_large(trace_line: str) -> bool:
    """Return whether the innermost cause of a failure is an oversized record or a lack of memory.

    The watch does not restart a task after such a failure.
    """
    return "RecordTooLargeException" in trace_line or "OutOfMemoryError" in trace_line


def _parts(exception: str) -> tuple[str, str]:
    """Split `package.Class: message` into the class's name, without its package, and the message."""
    name, _, message = exception.partition(": ")
    return name.rpartition(".")[2], message.strip()
