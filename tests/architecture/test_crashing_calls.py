"""No code of ours makes a call of AdminClient that can end the process with a signal."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
# Why, and what to call instead: offset_reader.py and Administrator.read_metadata in servers/kafka/.
# Only describe_cluster reveals a user's rights on the cluster; `read_metadata` is called just before it.
# Any request to a group's coordinator can abort when it times out; group_descriptions.py avoids that.
CRASHING = re.compile(
    r"\.(list_offsets|delete_records|list_consumer_group_offsets)\("
    r"|\.(describe_consumer_groups|delete_consumer_groups|alter_consumer_group_offsets)\("
    r"|\.describe_cluster\((?!include_authorized_operations)"
)


def test_no_code_calls_kafka_admin_client_methods_that_can_crash_the_process() -> None:
    found = [
        f"{path.relative_to(ROOT)}:{number}: {line.strip()}"
        for package in ("connectors", "consumers", "examples", "pipeline", "scripts")
        for path in sorted((ROOT / package).rglob("*.py"))
        for number, line in enumerate(path.read_text("utf-8").splitlines(), 1)
        if CRASHING.search(line) and path.name != "group_descriptions.py"
    ]
    assert found == []
