"""Report any access that the connector's role has beyond reading the outbox, for `outboxctl doctor`.

Regardless of its grants, a role with REPLICATION can copy all of the server's files and drop other users'
slots (tests/integration/secured/test_connector_role.py). The main protection is therefore to restrict who can
log in as the role.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace

from outbox_connectors.definition import Definition
from outbox_connectors.findings import Finding, FindingKind, NextStep, Severity
from outbox_connectors.shared.text.quantities import some_of
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.postgres import read_rows
from outbox_pipeline.servers.postgres.providers import OWN_SERVER, PLUGINS, Provider

SOURCE = "docs/how-to/deploy/secure.md#the-connectors-role"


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
        return self.address == "all" or self.netmask in ("0.0.0.0", "::")


def admitting(
    rules: Iterable[HbaRule], role: str, memberships: Collection[str], database: str | None
) -> list[HbaRule]:
    """Return the pg_hba.conf lines that let `role` log in to `database` over TCP.

    Pass `database=None` to check physical replication. PostgreSQL uses the first line that matches a
    connection (PostgreSQL docs, "The pg_hba.conf File"). The client's address is not known here, so a line is
    ignored only if an earlier line shadows it completely.
    """
    groups = {role, *memberships}
    matching = [
        rule
        for rule in rules
        if rule.type != "local"
        and any(_names_role(name, role, groups) for name in rule.users)
        and any(_names_database(name, database, role, groups) for name in rule.databases)
    ]

    admitting_rules = []
    for index, rule in enumerate(matching):
        if rule.method != "reject" and not any(_covers(earlier, rule) for earlier in matching[:index]):
            admitting_rules.append(rule)
    return admitting_rules


def _names_role(word: str, role: str, groups: Collection[str]) -> bool:
    """Return whether an entry in a rule's user field matches `role`. `+name` means that role's members."""
    return word[1:] in groups if word.startswith("+") else _names(word, role)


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
    """Return whether the earlier rule's connection type and address range include those of the later rule."""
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


@dataclass(frozen=True, slots=True)
class RoleReach:
    """The roles, databases, tables, schemas and logical decoding plug-ins that a role can access.

    `plugins` is the server setting `output_plugin_libraries`, which lists the allowed plug-ins. It is None if
    the setting does not exist or cannot be read.
    """

    memberships: list[str]
    databases: list[str]  # other than the outbox's, on which it has CONNECT
    tables: list[str]  # the heartbeat table and SELECT on the outbox do not count
    creates_in: list[str]
    plugins: str | None
    hba_readable: bool  # by this session's role; otherwise `rules` is empty
    rules: Sequence[HbaRule] = ()


def read(conn: Connection, definition: Definition) -> RoleReach | None:
    """Read what the connector's role can access.

    Returns None if the role does not exist or is a superuser; `plan` reports both cases.
    """
    table = definition.outbox.table
    values = {"role": definition.postgres.connector.user, "schema": table.schema, "table": table.name}
    values["heartbeat"] = definition.heartbeat_table.name
    reach = next(iter(read_rows(conn, RoleReach, "read_role_reach", **values)), None)
    if reach is None or not reach.hba_readable:
        return reach
    return replace(reach, rules=read_rows(conn, HbaRule, "read_hba_rules"))


def findings(
    reach: RoleReach | None, definition: Definition, provider: Provider = OWN_SERVER
) -> Iterator[Finding]:
    """Yield warnings if the connector's database role has more access than it needs. Performs no I/O."""
    if reach is None:
        return
    login = definition.postgres.connector
    if provider.has_superuser:
        yield from _logins(reach, login.user, login.database)
    yield from _other_databases(reach, login.user, login.database, provider)
    yield from _other_rights(reach, login.user)
    if "test_decoding" in (reach.plugins or ""):
        yield _other_plugins(reach.plugins or "", login.user, provider)


def _other_plugins(plugins: str, role: str, provider: Provider) -> Finding:
    cause = f"role {role} can use the test_decoding plug-in to read changes to every table"
    how = f"remove it from {PLUGINS} and reload PostgreSQL"
    if not provider.has_superuser:
        others = [name.strip() for name in plugins.split(",") if "test_decoding" not in name]
        how = provider.how_to_set(PLUGINS, ",".join(others))

    finding = _exposes("role_other_plugins", cause, f"if no slot uses test_decoding, {how}")
    return (
        Finding.of(finding, code=finding.code, severity=Severity.OK) if PLUGINS in provider.fixed else finding
    )


def _logins(reach: RoleReach, role: str, database: str) -> Iterator[Finding]:
    own = admitting(reach.rules, role, reach.memberships, database)
    if wide := [rule for rule in own if rule.from_anywhere or rule.method == "trust"]:
        how = "without a password" if wide[0].method == "trust" else "from any address"
        yield _exposes(
            "role_open_login",
            f"line {wide[0].line} of pg_hba.conf lets role {role} connect {how}",
            _hba_step(role, database),
        ).explained("The role has the REPLICATION attribute, so it can read all data on the server")
    if physical := admitting(reach.rules, role, reach.memberships, None):
        yield _exposes(
            "role_physical_replication",
            f"line {physical[0].line} of pg_hba.conf lets role {role} connect for physical replication, "
            "which the connector does not use",
            _hba_step(role, database),
        )


def _other_databases(reach: RoleReach, role: str, database: str, provider: Provider) -> Iterator[Finding]:
    knows_rules = reach.hba_readable and provider.has_superuser  # a provider's rules cannot be changed
    unread = ""
    if knows_rules:
        names = [name for name in reach.databases if admitting(reach.rules, role, reach.memberships, name)]
        note, step = "", _hba_step(role, database)
    else:
        names = reach.databases
        note, step = (
            "",
            f"grant CONNECT to the roles that use these databases, then revoke it from PUBLIC and {role}",
        )
        if provider.has_superuser:
            note, unread = (
                ", unless pg_hba.conf prevents it",
                "The current user is not allowed to read that file",
            )
            step = f"run {outboxctl('doctor')} as a superuser. Alternatively, {step}"
    if names:
        cause = (
            f"role {role} can connect to other databases ({some_of(names, 5)}) and decode their changes{note}"
        )
        finding = _exposes("role_other_databases", cause, step).explained(unread)
        # PUBLIC has CONNECT by default, so without the rules, a warning would appear even for a secure setup.
        yield finding if knows_rules else Finding.of(finding, code=finding.code, severity=Severity.OK)


def _other_rights(reach: RoleReach, role: str) -> Iterator[Finding]:
    kinds = {
        "membership in": [name for name in reach.memberships if name != "rds_replication"],
        "privileges on": reach.tables,
        "CREATE on": reach.creates_in,
    }
    if rights := [f"{kind} {some_of(names, 5)}" for kind, names in kinds.items() if names]:
        yield _exposes(
            "role_other_rights",
            f"besides SELECT on the outbox, role {role} has {'; '.join(rights)}",
            "revoke these privileges unless a heartbeat query, a signal table or another connector needs "
            "them. Some may be granted through PUBLIC",
        )


def _hba_step(role: str, database: str) -> str:
    return (
        f"if only this connector uses role {role}, add two lines at the top of pg_hba.conf and reload "
        f"PostgreSQL. The first line must allow the role to connect to database {database} from the Connect "
        f'workers. The second line is `host all,replication "{role}" all reject`'
    )


def _exposes(code: str, cause: str, next_step: str) -> Finding:
    return Finding(
        cause,
        NextStep(next_step),
        code=code,
        severity=Severity.WARNING,
        source=SOURCE,
        kind=FindingKind.EXPOSES,
    )
