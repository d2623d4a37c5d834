"""Grant rights on the Kafka of a secured stack."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any

from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    AdminClient,
    ResourcePatternType,
    ResourceType,
)

from local_stack.errors import StackError
from local_stack.service import START_SECONDS


@dataclass(frozen=True, slots=True, order=True)
class Acl:
    """An operation that is allowed on a resource. A name that ends with * is a prefix."""

    operation: str
    resource: str
    name: str


# What the worker needs for itself, and for the connector of the pipeline in docs/how-to/deploy/secure.md.
WORKER_ACLS = frozenset(
    {
        Acl("READ", "GROUP", "outbox-connect"),
        *(Acl(one, "TOPIC", "connect-*") for one in ("CREATE", "READ", "WRITE", "DESCRIBE_CONFIGS")),
        *(Acl(one, "TOPIC", "shop.event.*") for one in ("CREATE", "WRITE")),
        Acl("WRITE", "TOPIC", "shop.public.outbox_heartbeat"),
    }
)
EXACTLY_ONCE_ACLS = frozenset(
    Acl("WRITE", "TRANSACTIONAL_ID", name)
    for name in ("connect-cluster-outbox-connect", "outbox-connect-shop-0")
)


def grant(admin: AdminClient, user: str, acls: Collection[Acl]) -> None:
    """Add ACLs, and wait until the broker applies them. Raises KafkaException and StackError."""
    if not acls:
        return
    for answer in admin.create_acls([_binding(user, acl) for acl in acls]).values():
        answer.result()
    _await_change(user, lambda: granted(admin, user).issuperset(acls))


def revoke(admin: AdminClient, user: str, acls: Collection[Acl]) -> None:
    """Remove ACLs, and wait until the broker no longer applies them. Raises as `grant`."""
    selections = [_binding(user, acl, AclBindingFilter) for acl in acls]
    for answer in admin.delete_acls(selections).values():
        answer.result()
    _await_change(user, lambda: granted(admin, user).isdisjoint(acls))


def _await_change(user: str, is_applied: Callable[[], bool]) -> None:
    deadline = time.monotonic() + START_SECONDS
    while not is_applied():
        if time.monotonic() > deadline:
            raise StackError(f"Kafka accepted a change of {user}'s ACLs but does not show it", "see its log")
        time.sleep(0.02)


def granted(admin: AdminClient, user: str) -> frozenset[Acl]:
    """Read the ACLs that allow a user something."""
    any_name: Any = None  # as documented; the library's annotation allows only text
    selection = AclBindingFilter(
        ResourceType.ANY,
        any_name,
        ResourcePatternType.ANY,
        f"User:{user}",
        "*",
        AclOperation.ANY,
        AclPermissionType.ALLOW,
    )
    return frozenset(map(_acl, admin.describe_acls(selection).result()))


def _acl(binding: AclBinding) -> Acl:
    star = "*" if binding.resource_pattern_type is ResourcePatternType.PREFIXED else ""
    return Acl(AclOperation(binding.operation).name, ResourceType(binding.restype).name, binding.name + star)


def _binding(user: str, acl: Acl, kind: type[AclBinding] = AclBinding) -> Any:
    return kind(
        ResourceType[acl.resource],
        acl.name.removesuffix("*"),
        ResourcePatternType.PREFIXED if acl.name.endswith("*") else ResourcePatternType.LITERAL,
        f"User:{user}",
        "*",
        AclOperation[acl.operation],
        AclPermissionType.ALLOW,
    )
