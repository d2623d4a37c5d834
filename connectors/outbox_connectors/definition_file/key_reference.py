"""Generate `outbox.schema.json` and the documentation's table of definition file keys."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from outbox_connectors.definition import Definition
from outbox_connectors.value_types import Key, section

SCHEMA_FILE: Final = "outbox.schema.json"  # the first line of the file that `init` writes refers to it
_ROOT: Final = section(Definition).keys
_ABOUT: Final = (
    "One pipeline: an outbox table in PostgreSQL, its slot and publication, a Debezium connector and the "
    "topics. ${NAME} and ${NAME:-default} come from the environment. ${provider:path:key} is resolved by "
    "Kafka Connect. Use $${ for a literal ${."
)


def all_keys(keys: Mapping[str, Key] = _ROOT, prefix: str = "") -> Iterator[tuple[str, Key]]:
    """Yield every key with its dotted path, in which `*` stands for a name that the user chooses."""
    for name, key in keys.items():
        yield prefix + name, key
        yield from all_keys(key.type.keys, f"{prefix}{name}.{'*.' if key.type.named else ''}")


def json_schema() -> dict[str, Any]:
    """Build the JSON Schema that editors use to complete, explain and check a definition file."""
    head = {"$schema": "https://json-schema.org/draft/2020-12/schema", "title": "outbox-pipeline definition"}
    return head | {"description": _ABOUT, "type": "object"} | _members(_ROOT)


def _members(keys: Mapping[str, Key]) -> dict[str, Any]:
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
    if key.type.named:
        return schema | {"additionalProperties": {"type": ["object", "null"], **_members(key.type.keys)}}
    return schema | _members(key.type.keys) if key.type.keys else schema


def schema_text() -> str:
    """Return the content of outbox.schema.json."""
    return json.dumps(json_schema(), indent=2, ensure_ascii=False) + "\n"


def write(folder: Path) -> None:
    """Write outbox.schema.json in `folder`."""
    folder.joinpath(SCHEMA_FILE).write_text(schema_text(), "utf-8")


if __name__ == "__main__":
    write(Path(sys.argv[1]))
