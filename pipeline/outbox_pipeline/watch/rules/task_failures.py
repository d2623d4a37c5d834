"""Explain the cause of a task failure, and suggest a fix. Performs no I/O."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from outbox_connectors.definition import Capture
from outbox_connectors.findings import NextStep, Problem
from outbox_connectors.shared.text import shell
from outbox_connectors.shared.text.shell import outboxctl, sentence
from outbox_pipeline.connect import answers
from outbox_pipeline.servers.plan import APPLY
from outbox_pipeline.servers.postgres.positions import RECOVER, RECOVERY
from outbox_pipeline.servers.postgres.providers import OWN_SERVER, Provider
from outbox_pipeline.servers.postgres.shell_commands import psql
from outbox_pipeline.watch.rules.failure_causes import FailureCause, cause_of
from outbox_pipeline.watch.rules.next_steps import add_table, change_publication, identifier, table
from outbox_pipeline.watch.sources.sample import WatchedNames

RESTART = outboxctl("connectors restart --failed")
DEFAULT_REQUEST_BYTES = 1_048_576  # a producer's max.request.size; the outbox's checks keep rows below it
FREE_A_WAL_SENDER = (
    "close a replication connection that is not needed, or raise max_wal_senders and restart PostgreSQL"
)
# The entry point of Debezium's image overwrites KAFKA_HEAP_OPTS if HEAP_OPTS is set.
_LARGER_HEAP = (
    "first restart the worker with a larger heap: raise -Xmx in HEAP_OPTS for Debezium's image, or in "
    "KAFKA_HEAP_OPTS for Apache Kafka's scripts"
)
_TOPICS_SHOWN = 10
_OVERRIDES = re.compile(r"producer\.override\.(sasl|ssl|security)\.")
_REQUEST_LIMIT = re.compile(r"which is larger than (\d+)")
_WRITE = "--operation Write --operation Describe --operation Create"
_NOT_CREATED = re.compile(r"Unable to create topic\(s\) '([^']+)'")
_OF_THE_PUBLICATION = re.compile(
    r"ERROR: (must be owner|must be .* publication|permission denied for database)"
)
_NAMES = re.compile(r"\[([^\]]*)\]")


@dataclass(frozen=True, slots=True)
class FailureContext:
    """The pipeline details needed to suggest a fix for a failed task.

    `column_list` is true if the publication has a column list. `foreign` is true if `outboxctl apply` did not
    create the connector. `config` is the connector's live configuration, or None if unknown.
    """

    names: WatchedNames
    column_list: bool = False
    config: Mapping[str, str] | None = None
    foreign: bool = False
    unlisted_topics: tuple[str, ...] = ()  # event topics that are not in kafka.aggregates
    missing_privilege: Problem | None = None  # without an outbox: what the catalogs show
    provider: Provider = OWN_SERVER


def explain(exceptions: Sequence[str], context: FailureContext) -> Problem:
    """Explain a chain of exceptions, and suggest a fix. The evidence has the `FailureCause` as "failure".

    The texts come from _MEANINGS, or mostly from _WITHOUT_OUTBOX if the connector has no outbox. The
    summary may be empty. If `outboxctl apply` did not create the connector, the fix suggests `plan`
    instead of `apply`.
    """
    cause, trace = cause_of(exceptions), "\n".join(exceptions)
    if cause is FailureCause.DATABASE_OUT_OF_REACH and "Tolerance exceeded in error handler" in trace:
        problem = Problem(
            "a converter or transformation cannot reach a server, such as a schema registry",
            NextStep("first make sure that the worker can reach that server", (RESTART,)),
        )
    elif cause is FailureCause.WAL_LEVEL and not context.provider.has_superuser:
        step = NextStep(f"first, {context.provider.how_to_enable_decoding()}", (RESTART,))
        problem = replace(_MEANINGS[cause], next_step=step)
    elif context.names.capture is not Capture.OUTBOX and cause not in _OF_ANY_CONNECTOR:
        problem = _without_outbox(cause, trace, context)
    elif cause is FailureCause.LOGIN and "pg_hba.conf" in trace and "authentication failed" not in trace:
        where = "pg_hba.conf and reload PostgreSQL"
        if not context.provider.has_superuser:
            where = f"the network settings of {context.provider.name}"
        advice = f"first allow the connection in {where}, or correct the connector's sslmode"
        problem = Problem(
            "pg_hba.conf does not allow the connector's connection", NextStep(advice, (RESTART,))
        )
    else:
        problem = _meaning(cause, exceptions, context)
        problem = replace(problem, next_step=_adjusted_step(problem.next_step, cause, context))
    return replace(problem, evidence={"failure": cause})


def _meaning(cause: FailureCause, exceptions: Sequence[str], context: FailureContext) -> Problem:
    """Return the entry of _MEANINGS, unless the trace or the pipeline shows something more specific."""
    if cause is FailureCause.COLUMN_MISSING and context.column_list:
        return _column_list(context.names)
    if cause is FailureCause.TOPIC_RIGHT:
        return _topic_right(exceptions, context)
    if cause is FailureCause.REQUEST_TOO_LARGE and not _limit_was_lowered(exceptions):
        return Problem("", RECOVERY)
    if cause is FailureCause.TOPIC_CREATION and any("InvalidTopicException" in one for one in exceptions):
        return Problem("a row is routed to an invalid topic name", RECOVERY)
    return _MEANINGS.get(cause, _NOT_RECOGNIZED)


def _adjusted_step(step: NextStep, cause: FailureCause, context: FailureContext) -> NextStep:
    """Adjust the usual next step to the pipeline."""
    if cause is FailureCause.LOGIN and not context.names.sets_password:
        step = _password_step(context)
    elif cause in (FailureCause.CLUSTER_RIGHT, FailureCause.TRANSACTION_RIGHT):
        step = _grant_step(context, _acl_options(cause, context.names))
    elif cause is FailureCause.RECORD_TOO_LARGE and context.unlisted_topics:
        step = NextStep(
            "the apply command raises the size limit only for the aggregate types in kafka.aggregates, so "
            "first add the aggregate types of these topics: "
            f"{', '.join(context.unlisted_topics[:_TOPICS_SHOWN])}",
            (APPLY,),
        )
    elif cause in (FailureCause.RECORD_REFUSED, FailureCause.UNKNOWN):
        step = NextStep(
            f"{step.advice}. If a row makes the task fail again, use the recover command to set it aside",
            step.commands,
        )
    elif cause is FailureCause.KAFKA_LOGIN and not _overrides_login(context):
        step = NextStep(
            "first correct producer.sasl.* and producer.ssl.* in the worker's configuration", (RESTART,)
        )

    if context.foreign and APPLY in step.commands:
        return NextStep(
            "review the changes first. The apply command did not create this connector, and would "
            "replace its configuration",
            (outboxctl("plan"),),
        )
    return step


# For these causes, the next step works without an outbox or a definition file.
_OF_ANY_CONNECTOR = frozenset(
    (
        *(FailureCause.DATABASE_OUT_OF_REACH, FailureCause.OFFSET_GONE, FailureCause.OFFSET_UNREADABLE),
        *(FailureCause.SHUTDOWN, FailureCause.CONNECTION_LOST, FailureCause.TLS),
        *(FailureCause.NO_WAL_SENDER, FailureCause.TOO_MANY_CONNECTIONS, FailureCause.WAL_LEVEL),
        *(FailureCause.PUBLICATION_OF_ALL_TABLES, FailureCause.NO_TABLE_TO_PUBLISH),
        *(FailureCause.NOT_PROMOTED, FailureCause.NO_FREE_SLOT),
        *(FailureCause.POOLER, FailureCause.CLASS_MISSING),
        *(FailureCause.PUBLICATION_REFUSED, FailureCause.PLUGIN_MISSING),
        *(FailureCause.TOPIC_RIGHT, FailureCause.CLUSTER_RIGHT, FailureCause.TRANSACTION_RIGHT),
        FailureCause.TRANSACTION_ABORTED,
    )
)
_NOT_RECOGNIZED = Problem(
    "",
    NextStep(
        "outboxctl does not recognize this failure. Find its cause in the error and in the worker's log, "
        "which has the full stack trace. Once the cause is fixed, start the task with connectors restart "
        "--failed"
    ),
)
# Kafka's Java client reports both as a time-out, and only logs the address that it cannot reach.
_NO_TOPIC = "the destination topic does not exist, or the worker cannot reach Kafka"
_CHECK_BROKERS = (
    "If it exists, make sure that the brokers are running, and that the worker can reach the addresses in "
    "their advertised.listeners"
)
_NO_KAFKA_LOGIN = "Kafka rejects the credentials of the connector's producer, or the TLS handshake fails"
# The meaning of a cause for a connector of ordinary tables, and what to do before its task is restarted.
_WITHOUT_OUTBOX: Mapping[FailureCause, Problem] = {
    FailureCause.REQUEST_TOO_LARGE: Problem(
        "a record exceeds the producer's size limit",
        NextStep(
            "first raise the connector's producer.override.max.request.size and the topic's "
            "max.message.bytes above the size of the record, or exclude the large column with "
            "column.exclude.list",
            (RESTART,),
        ),
    ),
    FailureCause.RECORD_TOO_LARGE: Problem(
        "a record exceeds a Kafka size limit",
        NextStep(
            "first raise the topic's max.message.bytes, or exclude the large column with column.exclude.list",
            (RESTART,),
        ),
    ),
    FailureCause.OUT_OF_MEMORY: Problem(
        "the worker has run out of memory",
        NextStep(
            f"{_LARGER_HEAP}. The properties max.queue.size.in.bytes and snapshot.fetch.size limit how much "
            "data the connector holds in memory",
            (RESTART,),
        ),
        explanation=("Its heap is too small for the load, or for one very large row",),
    ),
    FailureCause.TOPIC_CREATION: Problem(
        "Connect could not create the topic",
        NextStep(
            "first create the topic manually, or set topic.creation.* to values that the brokers accept",
            (RESTART,),
        ),
    ),
    FailureCause.TOPIC_MISSING: Problem(
        _NO_TOPIC, NextStep(f"first create the topic. {_CHECK_BROKERS}", (RESTART,))
    ),
    FailureCause.PRIVILEGE: Problem(
        "the connector's role lacks a privilege",
        NextStep(
            "first grant the role in database.user the required privilege on the object mentioned in the "
            "error",
            (RESTART,),
        ),
    ),
    FailureCause.LOGIN: Problem(
        "PostgreSQL rejects the connector's credentials",
        NextStep(
            "first correct database.user, database.password or database.dbname, or the server's pg_hba.conf",
            (RESTART,),
        ),
    ),
    FailureCause.KAFKA_LOGIN: Problem(
        _NO_KAFKA_LOGIN,
        NextStep(
            "first correct the connector's producer.override.* settings or the worker's producer.* settings",
            (RESTART,),
        ),
    ),
    FailureCause.PUBLICATION_MISSING: Problem(
        "the publication does not exist",
        NextStep(
            "first create the publication specified in publication.name, and include the captured tables. "
            "Each table needs a primary key or a replica identity",
            (RESTART,),
        ),
    ),
    FailureCause.COLUMN_MISSING: Problem(
        "a transformation requires a field that a record does not have",
        NextStep(
            "first correct the field's name in transforms.*, or use a predicate to exclude such records from "
            "the transformation",
            (RESTART,),
        ),
    ),
    FailureCause.RECORD_REFUSED: Problem(
        "a converter or transformation rejects a record",
        NextStep("first correct key.converter, value.converter or transforms.*", (RESTART,)),
    ),
    FailureCause.CONFIGURATION: Problem(
        "the connector's configuration is not valid",
        NextStep("first correct the property that the error mentions", (RESTART,)),
    ),
}
_REAPPLY = NextStep(
    "restore the configuration from the definition file. This also restarts the task", (APPLY,)
)
_CONFIGURATION = (
    "the connector's configuration does not match the outbox, or a row has values that outbox.add would "
    "reject"
)
_MEANINGS: Mapping[FailureCause, Problem] = {
    FailureCause.LOGIN: Problem(
        "PostgreSQL rejects the connector's credentials",
        NextStep(
            "restore the role and its password from the definition file. If the password was changed on "
            "purpose, first update role_password and the secret that the worker reads",
            (APPLY,),
        ),
    ),
    FailureCause.PRIVILEGE: Problem("the connector's role lacks a privilege", _REAPPLY),
    FailureCause.DATABASE_OUT_OF_REACH: Problem(
        "the worker could not reach PostgreSQL and has stopped retrying",
        NextStep("first make sure that the worker can reach database.hostname and database.port", (RESTART,)),
    ),
    FailureCause.NO_WAL_SENDER: Problem(
        "the server has reached its limit of replication connections",
        NextStep(f"first {FREE_A_WAL_SENDER}", (RESTART,)),
    ),
    FailureCause.NO_FREE_SLOT: Problem(
        "the server already has as many slots as max_replication_slots allows",
        NextStep(
            sentence(
                "first drop a slot that is no longer needed (see {}), or raise max_replication_slots and "
                "restart PostgreSQL",
                outboxctl("slots"),
            ),
            (RESTART,),
        ),
    ),
    FailureCause.SHUTDOWN: Problem(
        "PostgreSQL was shut down or restarted, or an administrator ended the session",
        NextStep("restart the task once PostgreSQL accepts connections", (RESTART,)),
    ),
    FailureCause.CONNECTION_LOST: Problem(
        "the connection to PostgreSQL was lost",
        NextStep(
            "restart the task. If the failure happens again, look for a restart or a timeout in "
            "PostgreSQL's log, and for an idle timeout in any proxy between the worker and PostgreSQL",
            (RESTART,),
        ),
    ),
    FailureCause.TRANSACTION_ABORTED: Problem(
        "Kafka aborted the task's transaction, usually because it timed out",
        NextStep(
            "restart the task. If the failure happens again, check whether the worker pauses or is "
            "overloaded",
            (RESTART,),
        ),
    ),
    FailureCause.TOO_MANY_CONNECTIONS: Problem(
        "PostgreSQL has reached its connection limit",
        NextStep(
            "first close idle sessions, or raise max_connections or the CONNECTION LIMIT of the role or "
            "database",
            (RESTART,),
        ),
    ),
    FailureCause.TLS: Problem(
        "the worker cannot establish a TLS connection to PostgreSQL",
        NextStep(
            "first make sure that the server has a valid certificate for database.hostname, and that the "
            "files specified in database.sslrootcert, sslcert and sslkey exist on every worker",
            (RESTART,),
        ),
    ),
    FailureCause.POOLER: Problem(answers.POOLED_ADDRESS, NextStep(answers.USE_DIRECT_ADDRESS)),
    FailureCause.CLASS_MISSING: Problem(
        "the worker cannot find a class that the connector needs", NextStep(answers.INSTALL_CLASS)
    ),
    FailureCause.WAL_LEVEL: Problem(
        "the server's wal_level is too low for logical decoding",
        NextStep(
            "run the following command as a superuser, restart PostgreSQL, and then restart the task",
            (psql("ALTER SYSTEM SET wal_level = logical"),),
        ),
    ),
    FailureCause.PLUGIN_MISSING: Problem(
        "the connector's output plug-in is not installed or not allowed on the server",
        NextStep(
            'set plugin.name="pgoutput", which is part of PostgreSQL, and register the connector again. If '
            "the connector already has a slot, see docs/how-to/existing/move-to-pgoutput.md"
        ),
    ),
    # Debezium's own message suggests dropping the publication, which other connectors may be reading.
    FailureCause.PUBLICATION_OF_ALL_TABLES: Problem(
        "the publication is defined as FOR ALL TABLES, so it cannot be filtered",
        NextStep(
            'first set publication.autocreate.mode="disabled". The connector then uses the publication as '
            "it is, and its include list still selects the tables",
            (RESTART,),
        ),
    ),
    FailureCause.NO_TABLE_TO_PUBLISH: Problem(
        "no table matches the connector's filters, so there is nothing to publish",
        NextStep(
            "first create the tables, or correct table.include.list. Each entry must have the form "
            "schema.table",
            (RESTART,),
        ),
    ),
    FailureCause.PUBLICATION_REFUSED: Problem(
        "PostgreSQL could not add the selected tables to the publication",
        NextStep(
            "first exclude any table that the error mentions, or create the publication on the primary "
            'yourself and set publication.autocreate.mode="disabled"',
            (RESTART,),
        ),
    ),
    FailureCause.PUBLICATION_MISSING: Problem("the publication was missing", _REAPPLY),
    FailureCause.NOT_PROMOTED: Problem(
        "the connector connected to a standby that had not been promoted yet",
        NextStep("restart the task once database.hostname points to the primary", (RESTART,)),
    ),
    FailureCause.OFFSET_GONE: Problem("the slot no longer has the WAL at the stored offset", RECOVERY),
    FailureCause.OFFSET_UNREADABLE: Problem(
        "the stored offset does not contain a numeric WAL position", RECOVERY
    ),
    FailureCause.COLUMN_MISSING: Problem(
        "the connector expects a column that the rows do not have", _REAPPLY
    ),
    FailureCause.RECORD_REFUSED: Problem(
        "a converter or transformation rejects a record", _REAPPLY, explanation=(f"Either {_CONFIGURATION}",)
    ),
    FailureCause.CONFIGURATION: Problem(_CONFIGURATION, _REAPPLY),
    FailureCause.REQUEST_TOO_LARGE: Problem(
        "producer.override.max.request.size is smaller than the largest record that the outbox allows",
        _REAPPLY,
    ),
    FailureCause.RECORD_TOO_LARGE: Problem(
        "the topic's max.message.bytes is smaller than the largest record that the outbox allows", _REAPPLY
    ),
    FailureCause.OUT_OF_MEMORY: Problem(
        "the worker has run out of memory",
        NextStep(
            sentence(
                "{}. If the task fails again, run {} to publish the waiting events from the table and move "
                "the connector past the large change",
                _LARGER_HEAP,
                RECOVER,
            ),
            (RESTART,),
        ),
        explanation=(
            "Either its heap is too small for the load, or one row, logical message or transaction is very "
            "large",
        ),
    ),
    FailureCause.KAFKA_LOGIN: Problem(
        _NO_KAFKA_LOGIN,
        NextStep(
            "first correct producer.override.* in connect.config, if the definition file sets those "
            "properties",
            (APPLY,),
        ),
    ),
    FailureCause.TOPIC_MISSING: Problem(
        _NO_TOPIC, NextStep(f"create the topic and restart the task. {_CHECK_BROKERS}", (APPLY,))
    ),
    FailureCause.TOPIC_CREATION: Problem("Connect could not create the topic", _REAPPLY),
    FailureCause.CLUSTER_RIGHT: Problem(
        "the connector's Kafka user is missing an ACL on the cluster", NextStep()
    ),
    FailureCause.TRANSACTION_RIGHT: Problem(
        "the connector's Kafka user is not authorized to use its transactional id", NextStep()
    ),
}


def _without_outbox(cause: FailureCause, trace: str, context: FailureContext) -> Problem:
    if cause is FailureCause.PRIVILEGE and _OF_THE_PUBLICATION.search(trace):
        # No SQL is printed, because publishing a table without a replica identity makes its UPDATEs fail.
        advice = (
            f"first ask the tables' owner to create publication {context.names.publication} or add the "
            "missing tables to it. Each captured table needs a primary key or a replica identity. Then set "
            'publication.autocreate.mode="disabled"'
        )
        summary = "the connector's role is not allowed to create or change the publication"
        return Problem(summary, NextStep(advice, (RESTART,)))
    if cause is FailureCause.PRIVILEGE and context.missing_privilege:
        return context.missing_privilege

    problem = _WITHOUT_OUTBOX.get(cause, _NOT_RECOGNIZED)
    if cause is FailureCause.LOGIN and "password authentication failed" in trace:
        advice = "first make database.password match the password of the role in database.user"
        return replace(problem, next_step=NextStep(advice, (RESTART,)))
    if cause is FailureCause.TOPIC_CREATION and (topic := _NOT_CREATED.search(trace)):
        return replace(problem, summary=f"Connect could not create topic {topic[1]}")
    return problem


def _acl_options(cause: FailureCause, names: WatchedNames) -> list[object]:
    """Return the kafka-acls.sh options for a missing ACL on the cluster or on the transactional id."""
    if cause is FailureCause.CLUSTER_RIGHT:
        return ["--operation", "IdempotentWrite", "--operation", "Create", "--cluster"]
    transactional_id = shell.ShellVariable(
        "CONNECT_GROUP", "set it to group.id of the workers", suffix=f"-{names.connector}-0"
    )
    return ["--operation", "Write", "--transactional-id", transactional_id]


def _column_list(names: WatchedNames) -> Problem:
    """Explain a publication whose column list omits a column."""
    drop = f"ALTER PUBLICATION {identifier(names.publication)} DROP TABLE {table(names.table)}"
    return Problem(
        f"publication {names.publication} has a column list that omits columns of the outbox",
        NextStep(
            "remove the column list, then republish the rows that were written while the list was in effect",
            (change_publication(names, drop, add_table(names)), RECOVER),
        ),
    )


def _password_step(context: FailureContext) -> NextStep:
    """Return a step that prompts for the role's password, because the definition does not contain it."""
    if not context.provider.takes_hashed_passwords:  # as psql would send one
        role = f"role {context.names.connector_user} in the console of {context.provider.name}"
        return NextStep(f"first reset the password of {role}, and give it to the worker", (APPLY,))

    ask = psql(rf"\password {identifier(context.names.connector_user)}", writes=True)
    return NextStep(
        "at the prompt, enter the password that the worker uses for database.password", (ask, APPLY)
    )


def _topic_right(exceptions: Sequence[str], context: FailureContext) -> Problem:
    """Explain a TopicAuthorizationException, with the command that grants the ACL.

    If the trace does not identify the topic, the command lists all of the pipeline's topics. It never uses a
    wildcard.
    """
    refused = next((exception for exception in exceptions if "TopicAuthorizationException" in exception), "")
    topic_list = _NAMES.search(refused)
    names = context.names
    refused_topics = [name.strip() for name in topic_list[1].split(",")] if topic_list else []
    topics = refused_topics or list(names.topics)
    which = f"topic {topics[0]}" if len(topics) == 1 else f"one of the topics {', '.join(topics)}"

    options: list[object] = []
    for topic in topics or [shell.ShellVariable("TOPIC", "set it")]:
        options += ["--topic", topic]
    return Problem(
        f"the connector's Kafka user is not authorized to write to {which}",
        _grant_step(context, [*_WRITE.split(), *options]),
    )


def _grant_step(context: FailureContext, right: Sequence[object]) -> NextStep:
    """Return the step that grants an ACL to the connector's producer and restarts the task.

    `right` holds the options of kafka-acls.sh that specify the operations and the resource. The principal is
    left as a shell variable, because only the broker knows its name.
    """
    grant = shell.command(
        'kafka-acls.sh --bootstrap-server {} --add --allow-principal "User:${CONNECT_USER:?}" {}',
        context.names.kafka_servers
        or shell.ShellVariable("KAFKA_SERVERS", "set it to the address of a broker"),
        right,
    )
    return NextStep(
        "first set CONNECT_USER to the user that the producer logs in as. The broker's log shows the user "
        "name",
        (grant, RESTART),
    )


def _limit_was_lowered(exceptions: Sequence[str]) -> bool:
    """Return whether the trace mentions a max.request.size below the producer's default."""
    limit_matches = map(_REQUEST_LIMIT.search, exceptions)
    limits = [int(match[1]) for match in limit_matches if match]
    return bool(limits) and limits[0] < DEFAULT_REQUEST_BYTES


def _overrides_login(context: FailureContext) -> bool:
    """Return whether the connector overrides the worker's SASL, SSL or security settings for its producer."""
    return any(_OVERRIDES.match(key) for key in context.config or {})
