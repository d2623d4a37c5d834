"""Determine which lines of pg_hba.conf allow a role to log in. Performs no I/O.

PostgreSQL uses the first line that matches a connection (PostgreSQL docs, "The pg_hba.conf File").
This module does not know the client's address, so it considers every line that matches the role.
It ignores a line only if an earlier line already matches all of that line's connections.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class HbaRule:
    """A row of pg_hba_file_rules."""

    line: int
    type: str
    databases: list[str]
    users: list[str]
    address: str | None
    netmask: str | None
    method: str

    @property
    def from_anywhere(self) -> bool:
        """Whether the line matches all IPv4 addresses or all IPv6 addresses."""
        return self.address == "all" or self.netmask in ("0.0.0.0", "::")


def admitting(
    rules: Iterable[HbaRule], role: str, memberships: Collection[str], database: str | None
) -> list[HbaRule]:
    """Return the pg_hba.conf lines that let `role` log in to `database` over TCP.

    Pass None as `database` to check physical replication connections.
    """
    groups = {role, *memberships}
    matching = [
        rule
        for rule in rules
        if rule.type != "local"
        and any(name[1:] in groups if name.startswith("+") else _names(name, role) for name in rule.users)
        and any(_names_database(name, database, role, groups) for name in rule.databases)
    ]
    return [
        rule
        for at, rule in enumerate(matching)
        if rule.method != "reject" and not any(_covers(earlier, rule) for earlier in matching[:at])
    ]


def _names_database(word: str, database: str | None, role: str, groups: Collection[str]) -> bool:
    if database is None or word == "replication":
        return database is None and word == "replication"
    if word == "sameuser":
        return database == role
    return database in groups if word in ("samerole", "samegroup") else _names(word, database)


def _names(word: str, name: str) -> bool:
    if not word.startswith("/"):
        return word in ("all", name)
    try:
        return re.search(word[1:], name) is not None
    except re.error:  # a pattern that only PostgreSQL understands
        return False


def _covers(earlier: HbaRule, later: HbaRule) -> bool:
    if earlier.type not in ("host", later.type):
        return False
    if not (earlier.address and earlier.netmask and later.address and later.netmask):
        return earlier.address in ("all", later.address)
    wide, wide_mask, narrow, narrow_mask = map(
        ipaddress.ip_address, (earlier.address, earlier.netmask, later.address, later.netmask)
    )
    mask = int(wide_mask)
    return (
        wide.version == narrow.version
        and int(narrow_mask) & mask == mask
        and int(narrow) & mask == int(wide) & mask
    )
