"""Check privileges, topics and free disk space before a command makes its first change.

A command that fails halfway leaves the pipeline partly changed. Operations such as `recover`, `switch`,
`replay` and `prune` therefore make these checks first, even in a dry run. The checks are read-only.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Final

from confluent_kafka import OFFSET_BEGINNING, OFFSET_END, KafkaError, KafkaException, TopicCollection
from confluent_kafka.admin import AclOperation
from psycopg import sql

from outbox_connectors.definition import Definition, Kafka, TopicSpec
from outbox_connectors.errors import AccessDenied, OutboxError, Refused
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline import sql as statements
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.provision.tables import identifier
from outbox_pipeline.reconciliation import Reconciler
from outbox_pipeline.reconciliation.checkpoint import Checkpoint
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.kafka import Administrator, open_administrator, topic_reader
from outbox_pipeline.servers.kafka.offset_reader import OffsetReader
from outbox_pipeline.servers.kafka.topics import (
    BROKER_DEFAULT,
    TopicNames,
    brokers_may_create_topics,
    validate_creation,
)
from outbox_pipeline.servers.postgres import catalog, outbox_shape, wide_publications
from outbox_pipeline.servers.postgres.outbox_shape import OutboxShape
from outbox_pipeline.servers.state.local_state import find_temporary_folder

ANSWER_SECONDS: Final = 15.0
ID_BYTES: Final = 16
SMALLEST_ROW_BYTES: Final = 100  # of an outbox table: tuple header, id, key, type, times


def check_before_cutover(
    pipeline: Pipeline,
    rights: Mapping[str, Sequence[str]],
    *,
    new_tables: Sequence[str] = (),
    creates_topics: bool = False,
    changes_slots: bool = True,
) -> None:
    """Check the preconditions of `recover` or `switch`, and raise one error that lists all failures.

    For `rights`, see `check_table_rights`. `new_tables` are the suffixes of tables that the command may
    create. The check fails if one of these tables would stop a subscriber.

    The topic check scans the rows that the stored checkpoint does not cover yet.
    """
    conn, definition, outbox = pipeline.conn, pipeline.definition, pipeline.definition.outbox

    def check_topics() -> None:
        with Reconciler(definition, store=False) as reconciler:
            checkpoint = reconciler.load_checkpoint() or Checkpoint()
        shape = outbox_shape.read(conn, outbox)
        after = checkpoint.decided or None
        with outbox_shape.preferring_indexes(conn):
            types = read_aggregate_types(conn, shape, identifier(outbox.table), after=after)
        check_event_topics(definition, types, known_topics=checkpoint.topics_in_use, creates=creates_topics)

    def check_slots() -> None:
        if changes_slots:
            check_slot_rights(conn, definition)

    errors: list[OutboxError] = []
    for check in (
        check_slots,
        partial(check_table_rights, conn, outbox.table.schema, rights),
        partial(wide_publications.refuse_new_tables, conn, outbox.table, *new_tables),
        check_topics,
        partial(check_room_for_ids, conn, definition),
    ):
        try:
            check()
        except OutboxError as error:
            if str(error) not in map(str, errors):  # two checks may meet the same outage
                errors.append(error)

    if errors:
        first, *rest = errors
        others = "; ".join(
            f"{other.where}: {other.problem}" if other.where else other.problem for other in rest
        )
        problem = first.problem + (f" (also {others})" if others else "")
        raise type(first)(problem, where=first.where, remedy=first.remedy) from first


# -- PostgreSQL ----------------------------------------------------------------------------------------


def check_slot_rights(conn: Connection, definition: Definition) -> None:
    """Raise Refused unless the current role is allowed to create, advance and drop replication slots."""
    rights = catalog.read_rights(conn, definition.outbox.table.schema)
    if not rights.may_replicate:
        raise Refused(
            f"{rights.role} may not create, move or drop replication slots",
            where=f"slot {definition.postgres.slot}",
            remedy=rights.replication_remedy,
        )


def check_table_rights(conn: Connection, schema: str, wanted: Mapping[str, Sequence[str]]) -> None:
    """Raise Refused unless the current role has the given privileges on tables in `schema`.

    `wanted` maps each table name to a list of required privileges. An entry such as "UPDATE, DELETE" is
    satisfied by either privilege. A table that does not exist yet requires CREATE on the schema instead.
    """
    pairs = [(name, right) for name, several in wanted.items() for right in several]
    values = {
        "names": [sql.Identifier(schema, name).as_string(conn) for name, _ in pairs],
        "privileges": [right for _, right in pairs],
        "schema": schema,
    }
    lacking = conn.execute(statements.get("preflight_read_missing_rights"), values).fetchall()
    if lacking:
        missing = ", ".join(f"{' or '.join(right.split(', '))} on {name}" for name, right in lacking)
        raise Refused(
            f"{conn.info.user} lacks {missing}",
            where="PostgreSQL",
            remedy=catalog.read_rights(conn, schema).remedy(
                "grant the privilege, or use another postgres.admin"
            ),
        )


def read_aggregate_types(
    conn: Connection, shape: OutboxShape, table: sql.Identifier, **selection: object
) -> set[str]:
    """Return the aggregate types of the selected rows. `selection` holds replay filters or `after`."""
    values = dict.fromkeys(("ids", "since", "until", "aggregate_type", "aggregate_id", "after")) | selection
    return {row[0] for row in conn.execute(shape.statement("preflight_read_types", table=table), values)}


# -- Kafka ---------------------------------------------------------------------------------------------


def check_event_topics(
    definition: Definition,
    types: Iterable[str] = (),
    *,
    known_topics: Iterable[str] = (),
    creates: bool = False,
) -> None:
    """Check that this Kafka user can read all event topics, and can write to the required ones.

    Write access is required for `known_topics` and the topics of `types`. A missing topic is accepted if the
    caller `creates` it or the broker creates it automatically. A topic name that Kafka would reject is
    accepted too, because the affected rows are rejected individually. Any other missing topic raises Refused.
    Also raises AccessDenied for a missing ACL, and Unreachable if Kafka is down.
    """
    admin = open_administrator(definition.kafka)
    names = TopicNames(admin)
    topics = sorted(definition.kafka.topic_of(aggregate_type) for aggregate_type in types if aggregate_type)
    written = {topic for topic in (*topics, *known_topics) if not names.why_impossible(topic)}
    named = {spec.name for spec in definition.kafka.aggregates.values()}  # Kafka hides forbidden topics
    allowed = _read_allowed_operations(
        admin, sorted(list_existing_topics(admin, definition) | written | named)
    )

    missing = sorted(name for name in written if allowed[name] is None)
    if creates:
        validate_creation(definition.kafka, [definition.kafka.spec_of(name) for name in missing])
    elif missing and not (brokers_may_create_topics(admin) and _may_create(definition.kafka, missing)):
        raise Refused(
            f"topic {missing[0]} does not exist, and the broker does not create it for this user",
            where=str(admin.servers),
            remedy=f"make sure that kafka.aggregates lists its aggregate type, and run {outboxctl('apply')} "
            f"(for a relay, {outboxctl('relay --init')})",
        )

    for name, operations in allowed.items():
        wanted = [AclOperation.READ, *([AclOperation.WRITE] if name in written else [])]
        lacking = [operation.name for operation in wanted if operations and operation not in operations]
        if lacking:
            raise AccessDenied(
                f"Kafka denies {' and '.join(lacking)} on topic {name}",
                where=str(admin.servers),
                remedy="grant the operation to the user of kafka.client",
            )


def _may_create(kafka: Kafka, names: Sequence[str]) -> bool:
    """Return whether this user has the ACL that automatic topic creation requires."""
    try:
        validate_creation(kafka, [TopicSpec(name, BROKER_DEFAULT, BROKER_DEFAULT, {}) for name in names])
    except AccessDenied:
        return False
    return True


def list_existing_topics(admin: Administrator, definition: Definition) -> set[str]:
    """Return the names of the topics that match `kafka.topic`."""
    pattern = topic_reader.topic_pattern(definition.kafka.topic)
    return {name for name in admin.read_metadata(ANSWER_SECONDS).topics if pattern.fullmatch(name)}


def _read_allowed_operations(
    admin: Administrator, names: Sequence[str]
) -> dict[str, Sequence[AclOperation] | None]:
    """Return the ACL operations that this user is allowed to perform on each topic.

    The value is None if the topic does not exist, and empty if the broker does not report the operations.
    """
    if not names:
        return {}

    asked = admin.client.describe_topics(
        TopicCollection(list(names)), include_authorized_operations=True, request_timeout=ANSWER_SECONDS
    )

    operations: dict[str, Sequence[AclOperation] | None] = {}
    for name, future in asked.items():
        try:
            operations[name] = (
                admin.wait(future, ANSWER_SECONDS, "READ", f"topic {name}").authorized_operations or ()
            )
        except KafkaException as error:
            if error.args[0].code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
                raise
            operations[name] = None
    return operations


# -- the disk --------------------------------------------------------------------------------------------


def check_room_for_ids(conn: Connection, definition: Definition, *, free_bytes: int | None = None) -> None:
    """Raise Refused if there is too little disk space to compare the outbox with its Kafka topics.

    An audit writes ids to temporary files. The estimate allows for one id per row and one per record.
    """
    place = find_temporary_folder()
    admin = open_administrator(definition.kafka)
    table = definition.outbox.table
    name = {"name": sql.Identifier(table.schema, table.name).as_string(conn)}
    row = conn.execute(statements.get("preflight_read_size"), name).fetchone()
    rows = (row[0] if row else 0) // SMALLEST_ROW_BYTES
    needed = ID_BYTES * (rows + _estimate_records(admin, definition))

    free = shutil.disk_usage(place).free if free_bytes is None else free_bytes
    if needed > free:
        raise Refused(
            f"temporary files of row and record ids may take {needed:,} bytes, but only {free:,} are free",
            where=place,
            remedy="free disk space, or set TMPDIR to a folder with more space",
        )


def _estimate_records(admin: Administrator, definition: Definition) -> int:
    """Estimate the number of records in the event topics from their first and last offsets.

    The estimate can be too high, because transaction markers also take up offsets.
    """
    names = sorted(list_existing_topics(admin, definition))
    described = admin.client.describe_topics(TopicCollection(names)) if names else {}
    parts = [
        (name, part.id)
        for name, future in described.items()
        for part in admin.wait(future, ANSWER_SECONDS, "READ", f"topic {name}").partitions
    ]
    reader = OffsetReader(definition.kafka, f"outboxctl-preflight-{definition.pipeline}")
    ends, starts = reader.read_offsets(parts, OFFSET_END), reader.read_offsets(parts, OFFSET_BEGINNING)
    return sum(end - starts.get(part, end) for part, end in ends.items())
