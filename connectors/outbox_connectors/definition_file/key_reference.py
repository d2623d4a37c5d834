"""Generate `outbox.schema.json` and the documentation site's table of definition file keys.

After changing `keys`, run `python -m outbox_connectors.definition_file.key_reference connectors`.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any, Final

from outbox_connectors.definition_file.keys import KEYS, SECTIONS, Key

SCHEMA_FILE: Final = "outbox.schema.json"  # the first line of the file that `init` writes refers to it
_ABOUT: Final = (
    "One pipeline: an outbox table in PostgreSQL, its slot and publication, a Debezium connector and the "
    "topics. ${NAME} and ${NAME:-default} come from the environment, ${provider:path:key} is resolved by "
    "Kafka Connect, $${ stands for a literal ${."
)


def json_schema() -> dict[str, Any]:
    """Build the JSON Schema that editors use to complete, explain and check a definition file."""
    head = {"$schema": "https://json-schema.org/draft/2020-12/schema", "title": "outbox-pipeline definition"}
    return head | {"description": _ABOUT, "type": "object"} | _members("")


def _members(path: str) -> dict[str, Any]:
    keys = SECTIONS[path]
    required = [name for name, key in keys.items() if key.default is None and not key.unless]
    return {
        "additionalProperties": False,
        **({"required": required} if required else {}),
        "properties": {name: _described(key) for name, key in keys.items()},
    }


def _described(key: Key) -> dict[str, Any]:
    nullable = key.default is not None or key.unless
    types = [*key.type.types, "null"] if nullable else list(key.type.types)
    schema = {
        "description": f"{key.meaning} Default: {key.default}." if key.default else key.meaning,
        "type": types if len(types) > 1 else types[0],
        **key.type.schema,
    }
    if key.path in SECTIONS:
        return schema | _members(key.path)
    if f"{key.path}.*" in SECTIONS:
        return schema | {"additionalProperties": {"type": ["object", "null"], **_members(f"{key.path}.*")}}
    return schema


def markdown_table() -> str:
    """Build the Markdown table of keys for the documentation site, marking required keys with an asterisk."""
    rows = [
        f"| `{key.path}`{'' if key.default is not None else ' *'} |{_shown(key)}| {key.meaning} |\n"
        for key in KEYS
        if key.path not in SECTIONS
    ]
    return "".join(("| key | default | meaning |\n", "|---|---|---|\n", *rows))


def _shown(key: Key) -> str:
    if key.default is None:
        return " "
    return f" `{key.default}` " if key.default else " none "


def schema_text() -> str:
    """Return the content of outbox.schema.json."""
    return json.dumps(json_schema(), indent=2, ensure_ascii=False) + "\n"


def write(folder: Path) -> None:
    """Write outbox.schema.json in `folder`."""
    folder.joinpath(SCHEMA_FILE).write_text(schema_text(), "utf-8")


if __name__ == "__main__":
    write(Path(sys.argv[1]))
