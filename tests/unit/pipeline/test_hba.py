"""Which lines of pg_hba.conf let a role in."""

from __future__ import annotations

import ipaddress

import pytest

from outbox_pipeline.diagnostics.role_reach import HbaRule, admitting


def rule(number: int, line: str) -> HbaRule:
    kind, databases, users, address, method = line.split()
    netmask = str(ipaddress.ip_network(address).netmask) if "/" in address else None
    return HbaRule(
        number, kind, databases.split(","), users.split(","), address.split("/")[0], netmask, method
    )


@pytest.mark.parametrize(
    ("lines", "database", "expected"),
    [
        ("host all all all md5", None, []),
        ("host replication all all md5", None, [1]),
        ("host replication all all md5", "replication", []),
        ("local all all - trust", "shop", []),
        ("host all other,+others all md5", "shop", []),
        ("host all +readers all md5", "shop", [1]),
        ("host /^sh /^c.c$ all md5", "shop", [1]),
        ("host all /( all md5", "shop", []),
        ("host sameuser all all md5; host samerole all all md5", "readers", [2]),
        ("host all cdc all reject; hostssl all all ::/0 md5", "shop", []),
        ("host all all all md5; host all cdc all reject", "shop", [1]),
        ("hostnossl all cdc all reject; host all all all md5", "shop", [2]),
        ("host all cdc 10.0.0.0/8 reject; host all all 10.1.0.0/16 md5", "shop", []),
        ("host all cdc 10.0.0.0/16 reject; host all all 10.0.0.0/8 md5", "shop", [2]),
        ("host all cdc 0.0.0.0/0 reject; host all all ::1/128 md5", "shop", [2]),
    ],
)
def test_the_first_matching_pg_hba_line_decides_access(
    lines: str, database: str | None, expected: list[int]
) -> None:
    rules = [rule(number, line) for number, line in enumerate(lines.split(";"), 1)]
    assert [found.line for found in admitting(rules, "cdc", ["readers"], database)] == expected
