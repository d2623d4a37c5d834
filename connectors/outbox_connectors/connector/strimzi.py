"""Read and write the KafkaConnector resource of the Strimzi operator. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import yaml

from outbox_connectors.errors import UsageError

KIND: Final = "KafkaConnector"
_IN_SPEC: Final = {"class": "connector.class", "tasksMax": "tasks.max"}


def resource(name: str, config: Mapping[str, str], cluster: str) -> dict[str, Any]:
    """Build the resource of a connector on the KafkaConnect resource named `cluster`."""
    tasks = config.get("tasks.max", "")
    return {
        "apiVersion": "kafka.strimzi.io/v1beta2",
        "kind": KIND,
        "metadata": {"name": name, "labels": {"strimzi.io/cluster": cluster}},
        "spec": {
            "class": config["connector.class"],
            **({"tasksMax": int(tasks)} if tasks.isdecimal() else {}),
            "config": {key: value for key, value in config.items() if key not in _IN_SPEC.values()},
        },
    }


def as_yaml(document: Mapping[str, Any]) -> str:
    """Format a resource as YAML."""
    return yaml.safe_dump(dict(document), sort_keys=False, allow_unicode=True, width=1000)


def read_connector(text: str, source: str, name: str | None) -> dict[str, Any]:
    """Find a KafkaConnector among YAML documents and return it as `{"name", "config"}`.

    `name` chooses among several. Raises UsageError.
    """
    try:
        documents = list(yaml.load_all(text, Loader=yaml.BaseLoader))  # every scalar stays text
    except (yaml.YAMLError, RecursionError) as error:
        mark = getattr(error, "problem_mark", None)
        raise UsageError("is not YAML", where=f"{source}:{mark.line + 1}" if mark else source) from None
    found = [one for one in documents if isinstance(one, dict) and one.get("kind") == KIND]
    if len(found) > 1:
        found = [one for one in found if _mapping(one, "metadata").get("name") == name]
    if len(found) != 1:
        remedy = "if there are several, give the name of one"
        raise UsageError(f"does not hold exactly one {KIND}", where=source, remedy=remedy)
    spec = _mapping(found[0], "spec")
    config = {key: spec[field] for field, key in _IN_SPEC.items() if field in spec} | _mapping(spec, "config")
    return {"name": _mapping(found[0], "metadata").get("name"), "config": config}


def _mapping(document: Mapping[str, Any], key: str) -> dict[str, Any]:
    found = document.get(key)
    return found if isinstance(found, dict) else {}
