"""Any definition file and any connector configuration is accepted, or refused in one line."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import strategies as st

from fuzz.hostile_values import EDITS, SPLICES, TEXTS, Edit, Splice, edited, spliced
from fuzz.runner import SECRET, fuzz, outboxctl
from outbox_connectors import checks
from outbox_connectors.connector import drift, ownership, profile, wire_form
from outbox_connectors.connector.versions import Version
from outbox_connectors.definition_file import loading
from outbox_connectors.definition_file.key_reference import all_keys

EXAMPLE = Path(__file__).parents[2] / "connectors/outbox.yaml"
RENDER = ("render", "--debezium", "3.7.0", "--postgres", "18")
COMMANDS = (RENDER, (*RENDER, "--explain"), ("alerts",))
DEFINITION = loading.load(EXAMPLE, {})
CONFIG = profile.render(DEFINITION, debezium=Version(3, 7), postgres_major=18)
PATTERN_KEYS = (
    "predicates.isOutbox.pattern",
    "transforms.outbox.route.topic.regex",
    "transforms.outbox.route.topic.replacement",
    "table.include.list",
    "message.prefix.include.list",
    "message.prefix.exclude.list",
)


def with_values(document: Any, values: dict[str, str]) -> Any:
    """Return a copy of a definition with other values for keys such as `outbox.retention`."""
    document = edited(document, [])
    for path, value in values.items():
        *sections, name = path.split(".")
        section = document
        for step in sections:
            section = section.setdefault(step, {})
        section[name] = value
    return document


def test_fuzzed_definition_files_are_accepted_or_rejected_with_a_one_line_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OUTBOX_CDC_PASSWORD", SECRET)
    path, document = tmp_path / "outbox.yaml", yaml.safe_load(EXAMPLE.read_bytes())

    def check(example: tuple[list[Edit] | Splice | dict[str, str], tuple[str, ...]]) -> None:
        change, command = example
        if isinstance(change, tuple):
            path.write_bytes(spliced(EXAMPLE.read_bytes(), change))
        else:
            changed = edited(document, change) if isinstance(change, list) else with_values(document, change)
            path.write_text(json.dumps(changed))
        if outboxctl("-f", str(path), *command) == 0:
            checks.retention(loading.load(path, {}))

    values = st.dictionaries(st.sampled_from([path for path, _ in all_keys()]), TEXTS, min_size=1, max_size=1)
    fuzz(st.tuples(st.one_of(EDITS, SPLICES, values), st.sampled_from(COMMANDS)), check, examples=150)


def test_fuzzed_connector_configs_are_accepted_or_rejected_with_a_one_line_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("OUTBOX_CONNECT_URL", "OUTBOX_FILE"):
        monkeypatch.delenv(name, raising=False)
    path, config = Path("connector.json"), {"name": "shop", **CONFIG, "database.password": SECRET}

    def check(example: tuple[list[Edit] | Splice | dict[str, str], bool]) -> None:
        change, as_json = example
        if isinstance(change, tuple):
            path.write_bytes(spliced(json.dumps({"name": "shop", **CONFIG}).encode(), change))
        else:
            path.write_text(
                json.dumps(edited(config, change) if isinstance(change, list) else config | change)
            )
        outboxctl(*["--json"] * as_json, "connectors", "validate", "--all", "--file", str(path))
        if isinstance(change, dict):
            drift.drift(DEFINITION, config | change, 18)
            wire_form.deviations(config | change, DEFINITION)
            ownership.why_no_heartbeat(DEFINITION, config | change, True)

    values = st.dictionaries(
        st.sampled_from(sorted(CONFIG)) | st.sampled_from(PATTERN_KEYS), TEXTS, max_size=4
    )
    long_lists = {"transforms": "a," * 10_000}, {"transforms": "outbox," * 500, "predicates": "a," * 5000}
    fuzz(
        st.tuples(st.one_of(values, EDITS, SPLICES), st.booleans()),
        check,
        examples=150,
        regressions=[(change, False) for change in long_lists],
    )
