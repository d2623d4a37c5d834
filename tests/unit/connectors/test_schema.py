"""What is written from the declared keys, and that the schema refuses nothing that the loader accepts."""

from __future__ import annotations

import copy
import json
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import yaml

from docs_site.key_table import markdown_table
from outbox_connectors.definition import Outbox, RecordFormat, WatchSection
from outbox_connectors.definition_file.key_reference import all_keys, json_schema, write
from outbox_connectors.definition_file.loading import loads
from outbox_connectors.errors import DefinitionError
from unit.connectors.definitions import FULL, MINIMAL

ROOT = Path(__file__).parents[3]
SCHEMA: dict[str, Any] = json.loads((ROOT / "connectors/outbox.schema.json").read_text("utf-8"))
WRITE_ANEW = "run python -m outbox_connectors.definition_file.key_reference connectors"
KEYS = dict(all_keys())
SECTIONS = {path for path, key in KEYS.items() if key.type.keys and not key.type.named}
VALIDATOR = jsonschema.Draft202012Validator(SCHEMA)


def test_definition_schema_is_a_valid_json_schema() -> None:
    jsonschema.Draft202012Validator.check_schema(SCHEMA)


def test_committed_json_schema_matches_the_declared_keys() -> None:
    assert json_schema() == SCHEMA, WRITE_ANEW


def test_key_reference_table_lists_every_definition_key() -> None:
    listed = [row.split("`")[1] for row in markdown_table().splitlines()[2:]]
    assert listed == [path for path in KEYS if path not in SECTIONS]


def test_regenerating_the_json_schema_file_changes_nothing(tmp_path: Path) -> None:
    write(tmp_path)
    name = "outbox.schema.json"
    assert tmp_path.joinpath(name).read_bytes() == (ROOT / "connectors" / name).read_bytes()


def test_every_definition_key_has_a_description() -> None:
    assert [path for path, key in KEYS.items() if not key.meaning.endswith(".")] == []


def test_dataclass_defaults_match_the_definition_file_defaults() -> None:
    loaded = loads(MINIMAL, source="outbox.yaml", environ={})
    assert (loaded.outbox, loaded.record, loaded.watch) == (Outbox(), RecordFormat(), WatchSection())


def test_spelling_out_all_defaults_gives_the_same_definition_as_omitting_them() -> None:
    """The defaults are written as in a file: a file that gives them all means the same as none."""
    document: dict[str, Any] = yaml.safe_load(MINIMAL)
    for path, key in KEYS.items():
        if key.default and "*" not in path:
            *outer, name = path.split(".")
            parent = document
            for part in outer:
                parent = parent.setdefault(part, {})
            parent[name] = yaml.safe_load(key.default.replace("<pipeline>", "shop"))
    assert list(VALIDATOR.iter_errors(document)) == []
    given = loads(yaml.safe_dump(document), source="outbox.yaml", environ={})
    assert given == loads(MINIMAL, source="outbox.yaml", environ={})


def test_bundled_definition_passes_schema_validation() -> None:
    document = yaml.safe_load((ROOT / "connectors/outbox.yaml").read_text("utf-8"))
    assert list(VALIDATOR.iter_errors(document)) == []


def test_json_schema_accepts_a_minimal_outbox_yaml() -> None:
    assert list(VALIDATOR.iter_errors(yaml.safe_load(MINIMAL))) == []


def test_json_schema_and_loader_accept_an_outbox_yaml_with_every_key() -> None:
    assert list(VALIDATOR.iter_errors(yaml.safe_load(FULL))) == []
    loads(FULL, source="outbox.yaml", environ={})


BAD_VALUES: tuple[Any, ...] = (7, -1, 0, True, "", "Ä b", "x" * 300, [], ["a"], [1], {}, {"a": 1}, None, 1.5)


def places(document: Mapping[str, Any], path: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    for key, value in document.items():
        yield (*path, key)
        if isinstance(value, dict):
            yield from places(value, (*path, key))


@cache
def full_document() -> dict[str, Any]:
    document: dict[str, Any] = yaml.safe_load((ROOT / "connectors/outbox.yaml").read_text("utf-8"))
    document["connect"] |= {"connector": "c", "topic_prefix": "p", "auth": {"bearer": "b"}}
    document["connect"]["config"] = {"poll.interval.ms": 10}
    document["postgres"] |= {"failover": True}
    return document


def refused(document: Mapping[str, Any]) -> bool:
    try:
        loads(json.dumps(document), source="outbox.yaml", environ={})
    except DefinitionError:
        return True
    return False


@pytest.mark.parametrize("path", list(places(full_document())), ids=".".join)
def test_loader_rejects_every_value_that_the_json_schema_rejects(path: tuple[str, ...]) -> None:
    for bad in (*BAD_VALUES, "delete"):
        document = copy.deepcopy(full_document())
        parent = document
        for key in path[:-1]:
            parent = parent[key]
        if bad == "delete":
            del parent[path[-1]]
        else:
            parent[path[-1]] = bad
        if VALIDATOR.is_valid(document):
            continue
        assert refused(document), f"{'.'.join(path)} = {bad!r} is refused by the schema only"


def test_json_schema_and_loader_both_reject_unknown_keys_in_outbox_yaml() -> None:
    for path in [(), *[p for p in places(full_document()) if ".".join(p) in SECTIONS]]:
        document = copy.deepcopy(full_document())
        parent: Any = document
        for key in path:
            parent = parent[key]
        parent["surprise"] = 1
        assert not VALIDATOR.is_valid(document), path
        with pytest.raises(DefinitionError, match="unknown key"):
            loads(yaml.safe_dump(document), source="outbox.yaml", environ={})
