"""The versions of Debezium and Kafka that tests run on: the table of docs/reference/versions.md.

$OUTBOX_TEST_VERSIONS is `all`, or rows such as `1.9/3.4 3.0/3.7`. Without it, those of the slow tier are run.
"""

from __future__ import annotations

import os
import re
from dataclasses import dataclass

from support import pages

_ROW = re.compile(r"^\| (\d\.\d+) \| (\d\.\d+) \| yes \| (yes|refused) \| (.+) \|$", re.M)


@dataclass(frozen=True, slots=True)
class Versions:
    """A row of the table. `kafka` is the version of the broker and of Connect."""

    debezium: str
    kafka: str
    provisions: bool
    in_slow_tier: bool

    def __str__(self) -> str:
        return f"{self.debezium}/{self.kafka}"


MATRIX = tuple(
    Versions(debezium, kafka, provisioning == "yes", "test-slow" in targets)
    for debezium, kafka, provisioning, targets in _ROW.findall(pages.read("reference/versions"))
)


def selected() -> list[Versions]:
    """Return the rows that this test run covers."""
    wanted = os.environ.get("OUTBOX_TEST_VERSIONS", "").split()
    if not wanted:
        return [versions for versions in MATRIX if versions.in_slow_tier]
    if wanted == ["all"]:
        return list(MATRIX)
    by_name = {str(versions): versions for versions in MATRIX}
    return [by_name[name] for name in wanted]
