"""Check what Connect's exactly-once source support needs: a setting of the workers, and an ACL.

The leader of the workers uses the transactional id `connect-cluster-GROUP`, and the connector's task
`GROUP-CONNECTOR-0`, where GROUP is the workers' group.id (Kafka documentation, "Exactly-once support").
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, Final

from confluent_kafka import KafkaError, KafkaException
from confluent_kafka.admin import (
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    ResourcePatternType,
    ResourceType,
)

from outbox_connectors.definition import Definition
from outbox_connectors.shared.clients.kafka_refusals import missing_acl
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.errors import OutboxError
from outbox_pipeline.servers import time_limits
from outbox_pipeline.servers.kafka import administrator

ENABLE: Final = (
    "set exactly.once.source.support on every worker to preparing, restart them, then to enabled and restart "
    "them again; or remove connect.exactly_once"
)
_PROPERTY: Final = "exactly.once.support"
_LEADER: Final = "connect-cluster-"


def is_required(config: Mapping[str, str]) -> bool:
    """Return whether a connector's configuration demands exactly-once delivery."""
    return config.get(_PROPERTY, "").lower() == "required"


def refusal(client: ConnectClient, config: Mapping[str, str]) -> str:
    """Return why the worker cannot deliver exactly once; "" if it can. Does not log in to the database."""
    errors = client.validate({key: config[key] for key in ("connector.class", _PROPERTY)})
    return next(
        (f"needs exactly-once: {one.message.rstrip('.')}" for one in errors if one.field == _PROPERTY), ""
    )


def missing_acls(definition: Definition) -> tuple[str, ...]:
    """Return a warning if no ACL lets the connector's task begin a transaction, or if that is not known."""
    anything: Any = None  # as documented; the library's annotation allows only text
    allowed = AclBindingFilter(
        *(ResourceType.TRANSACTIONAL_ID, anything, ResourcePatternType.ANY, anything, anything),
        *(AclOperation.ANY, AclPermissionType.ALLOW),
    )
    admin = administrator(definition.kafka)
    try:
        # Without this right, librdkafka 2.16 reports an empty list instead of an error.
        cluster = admin.client.describe_cluster(include_authorized_operations=True)
        if AclOperation.DESCRIBE not in (
            admin.wait(cluster, time_limits.KAFKA_ADMIN).authorized_operations or ()
        ):
            raise missing_acl("DESCRIBE", "the cluster", admin.servers)
        found = admin.wait(admin.client.describe_acls(allowed), time_limits.KAFKA_ADMIN)
    except (OutboxError, KafkaException) as error:
        if isinstance(error, KafkaException) and error.args[0].code() == KafkaError.SECURITY_DISABLED:
            return ()
        return (f"the ACL for the connector's transactional id was not checked: {error}",)
    writable = [
        one.name + ("*" if one.resource_pattern_type is ResourcePatternType.PREFIXED else "")
        for one in found
        if AclOperation(one.operation) in (AclOperation.WRITE, AclOperation.ALL)
    ]
    name = forbidden_id(writable, definition.connect.connector)
    return (f"no ACL allows WRITE on transactional id {name}: the task fails at its start",) if name else ()


def forbidden_id(writable: Collection[str], connector: str) -> str:
    """Return the task's transactional id if none of `writable` covers it; else "". Pure.

    An entry that ends with * is a prefix. Only the leader's ACL shows the group. Workers that run without
    one are super users.
    """
    prefixes = tuple(name[:-1] for name in writable if name.endswith("*"))
    groups = [name.removeprefix(_LEADER).rstrip("*") for name in writable if name.startswith(_LEADER)]
    if any(name.endswith(f"-{connector}-0") for name in writable):
        return ""
    if "" in groups:  # `connect-cluster-*`: any other prefix may be the group
        return "" if len(prefixes) > 1 else f"GROUP-{connector}-0"
    ids = sorted(f"{group}-{connector}-0" for group in groups)
    return "" if not ids or any(one.startswith(prefixes) for one in ids) else ids[0]
