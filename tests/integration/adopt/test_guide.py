"""docs/how-to/existing/adopt.md, followed from top to bottom while an application writes."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from fixtures.existing_outbox import DEBEZIUM_DEFAULT, ExistingOutbox
from fixtures.stack import Stack
from outbox_connectors.connector.router_records import CONTEXT

GUIDE = Path(__file__).parents[3] / "docs" / "how-to" / "existing" / "adopt.md"


@pytest.mark.slow
@pytest.mark.usefixtures("quick_apply")
def test_following_the_adoption_guide_changes_nothing_for_consumers(
    own_roles: Callable[[Stack, str], None], existing: ExistingOutbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PGDATABASE", existing.database.name)
    own_roles(existing.database.server, f"{existing.name}_cdc")
    existing.start(DEBEZIUM_DEFAULT)
    guide = GUIDE.read_text("utf-8").replace("orders", existing.name)
    with existing.writing():
        for language, block in re.findall(r"^```(\w+)\n(.*?)^```$", guide, re.M | re.S):
            if language == "yaml":
                Path("new.yaml").write_text(block, "utf-8")
            elif language == "sql":
                existing.sql(block)
            else:
                for line in block.splitlines():
                    _run(existing, line)
    assert existing.sql("SELECT FROM outbox LIMIT 1")
    existing.assert_consumers_saw_no_difference(f"{CONTEXT}connectorLogicalName")


def _run(existing: ExistingOutbox, line: str) -> None:
    program, *arguments = shlex.split(os.path.expandvars(line), comments=True)
    if program == "outboxctl":
        code = re.search(r"# exits (\d)", line)
        existing.run(*arguments, exits=int(code[1]) if code else 0)
    else:
        subprocess.run([program, *arguments], check=True)
