"""Build and parse the Strimzi operator's KafkaConnector and KafkaTopic resources. Performs no I/O."""

from __future__ import annotations

import re
from collections.abc import Mapping
from hashlib import sha256
from typing import Any, Final

import yaml

from outbox_connectors.definition import TopicSpec
from outbox_connectors.errors import UsageError

KIND: Final = "KafkaConnector"
API_VERSIONS: Final = ("v1", "v1beta2")  # v1 exists since Strimzi 0.49
_RESOURCE_NAME: Final = re.compile(r"[a-z0-9]+((\.|-+)[a-z0-9]+)*")
_IN_SPEC: Final = {"class": "connector.class", "tasksMax": "tasks.max"}


def resource(name: str, config: Mapping[str, str], cluster: str, api: str = "v1beta2") -> dict[str, Any]:
    """Build a KafkaConnector resource that belongs to the KafkaConnect resource named `cluster`."""
    tasks = config.get("tasks.max", "")
    return {
        **_head(KIND, name, cluster, api),
        "spec": {
            "class": config["connector.class"],
            **({"tasksMax": int(tasks)} if tasks.isdecimal() else {}),
            "config": {key: value for key, value in config.items() if key not in _IN_SPEC.values()},
        },
    }


def topic_resource(topic: TopicSpec, cluster: str, api: str) -> dict[str, Any]:
    """Build a KafkaTopic resource that belongs to the Kafka resource named `cluster`."""
    return {
        **_head("KafkaTopic", _resource_name(topic.name), cluster, api),
        "spec": {
            "topicName": topic.name,
            "partitions": topic.partitions,
            **({"replicas": topic.replication_factor} if topic.replication_factor else {}),
            **({"config": dict(topic.config)} if topic.config else {}),
        },
    }


def is_resource_name(name: str) -> bool:
    """Return whether `name` is a valid Kubernetes resource name (an RFC 1123 subdomain)."""
    return len(name) <= 253 and _RESOURCE_NAME.fullmatch(name) is not None


def _resource_name(topic: str) -> str:
    """Convert a topic name to a resource name. A changed name gets a hash suffix, to keep it unique."""
    if is_resource_name(topic):
        return topic
    return "-".join([*re.findall("[a-z0-9]+", topic.lower()[:200]), sha256(topic.encode()).hexdigest()[:8]])


def _head(kind: str, name: str, cluster: str, api: str) -> dict[str, Any]:
    metadata = {"name": name, "labels": {"strimzi.io/cluster": cluster}}
    return {"apiVersion": f"kafka.strimzi.io/{api}", "kind": kind, "metadata": metadata}


def as_yaml(document: Mapping[str, Any]) -> str:
    """Format a resource as YAML."""
    return yaml.safe_dump(dict(document), sort_keys=False, allow_unicode=True, width=1000)


def read_connectors(text: str, source: str) -> list[dict[str, Any]]:
    """Return each KafkaConnector in `text` as `connector_of` does. Raises UsageError for invalid input."""
    try:
        documents = list(yaml.load_all(text, Loader=_TextLoader))
    except (yaml.YAMLError, RecursionError) as error:
        mark = getattr(error, "problem_mark", None)
        raise UsageError("is not YAML", where=f"{source}:{mark.line + 1}" if mark else source) from None
    resources = [
        document for document in documents if isinstance(document, dict) and document.get("kind") == KIND
    ]
    return [connector_of(document) for document in resources]


def connector_of(document: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a KafkaConnector resource to `{"name", "config"}`, with any other field as `spec.FIELD`."""
    spec = _mapping(document, "spec")
    config = {key: spec[field] for field, key in _IN_SPEC.items() if field in spec} | _mapping(spec, "config")
    others = {f"spec.{field}": value for field, value in spec.items() if field not in (*_IN_SPEC, "config")}
    return {"name": _mapping(document, "metadata").get("name"), "config": config, **others}


def _mapping(document: Mapping[str, Any], key: str) -> dict[str, Any]:
    """Return a member of a document, with YAML's merge keys resolved. Each merged mapping is read once."""
    merged: dict[str, Any] = {}
    seen, waiting = set(), [document.get(key)]
    while waiting:
        part = waiting.pop()
        if id(part) not in seen and isinstance(part, dict | list):
            seen.add(id(part))
            if isinstance(part, dict):
                merged |= {name: value for name, value in part.items() if name != "<<" and name not in merged}
            waiting += [part.get("<<")] if isinstance(part, dict) else reversed(part)
    return merged


class _TextLoader(yaml.BaseLoader):
    """Keeps every scalar as text, except for an unquoted null."""

    def construct_scalar(self, node: Any) -> Any:
        text = super().construct_scalar(node)
        return None if node.style is None and text in ("~", "null", "Null", "NULL") else text
