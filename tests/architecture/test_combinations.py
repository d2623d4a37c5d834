"""The reference lists exactly the combinations that a definition accepts, each with a test that exists."""

from __future__ import annotations

import json
from itertools import product

from outbox_connectors.definition import ManagedBy
from outbox_connectors.definition_file.loading import loads
from outbox_connectors.errors import DefinitionError
from support.pages import ROOT

PAGE = (ROOT / "docs" / "reference" / "combinations.md").read_text("utf-8")
ROWS = [[cell.strip(" `") for cell in line.split("|")[1:-1]] for line in PAGE.splitlines() if "::" in line]


def is_accepted(adopted: bool, shards: int, managed_by: str) -> bool:
    login = {"host": "db", "database": "shop", "user": "cdc", "password": "${env:PASSWORD}"}
    document = {
        "pipeline": "shop",
        "postgres": {"shards": shards, "connector": login},
        "kafka": {"client": {"bootstrap.servers": "kafka:9092"}},
        "connect": {"adopted": adopted, "managed_by": managed_by},
    }
    try:
        loads(json.dumps(document), source="outbox.yaml", environ={})
    except DefinitionError:
        return False
    return True


def test_each_row_of_the_supported_setups_table_refers_to_an_existing_test() -> None:
    for *_, test in ROWS:
        file, name = test.split("::")
        assert f"def {name}(" in (ROOT / "tests" / file).read_text("utf-8")


def test_only_the_documented_combinations_of_connector_settings_are_accepted() -> None:
    listed = {
        (publisher.startswith("adopted"), int(shards.split()[0]), managed_by)
        for _, publisher, shards, managed_by, *_ in ROWS
        if publisher != "relay"
    }
    possible = product((False, True), (1, 2), (value.value for value in ManagedBy))
    assert {combination for combination in possible if is_accepted(*combination)} == listed
