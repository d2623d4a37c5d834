"""The reference of the keys of the definition file."""

from __future__ import annotations

from outbox_connectors.definition_file.key_reference import all_keys
from outbox_connectors.value_types import Key


def markdown_table() -> str:
    """Build the Markdown table of keys for the documentation, marking required keys with an asterisk."""
    rows = [
        f"| `{path}`{'' if key.default is not None else ' *'} |{_shown(key)}| {key.meaning} |\n"
        for path, key in all_keys()
        if key.type.named or not key.type.keys
    ]
    return "".join(("| key | default | meaning |\n", "|---|---|---|\n", *rows))


def _shown(key: Key) -> str:
    if key.default is None:
        return " "
    return f" `{key.default}` " if key.default else " none "
