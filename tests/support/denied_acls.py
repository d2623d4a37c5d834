"""Deny one operation on a broker that otherwise allows everything."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    ResourcePatternType,
    ResourceType,
)

from fixtures.relay import Relayed
from support.kafka_admin import administrator


@contextmanager
def denied(relayed: Relayed, kind: ResourceType, name: str, what: AclOperation) -> Iterator[None]:
    """Let the broker refuse one thing to everybody."""
    admin = administrator(relayed.definition.kafka.client)
    pattern = ResourcePatternType.PREFIXED if name.endswith(".") else ResourcePatternType.LITERAL
    rules = [
        AclBinding(kind, name, pattern, "User:*", "*", AclOperation.ALL, AclPermissionType.ALLOW),
        AclBinding(kind, name, pattern, "User:*", "*", what, AclPermissionType.DENY),
    ]
    for made in admin.create_acls(rules).values():
        made.result()
    try:
        yield
    finally:
        every = AclBindingFilter(kind, name, pattern, "User:*", "*", AclOperation.ANY, AclPermissionType.ANY)
        for gone in admin.delete_acls([every]).values():
            gone.result()
