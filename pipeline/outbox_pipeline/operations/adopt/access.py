"""Build the connection settings that `adopt` uses and then writes to the new definition file."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import unquote, urlsplit

from outbox_connectors import value_types
from outbox_connectors.definition import Connect, ConnectAuth, Kafka
from outbox_connectors.shared.clients import kafka_refusals
from outbox_connectors.shared.text.masking import Secret, is_literal_secret
from outbox_pipeline.errors import UsageError
from outbox_pipeline.operations.adopt.definition_text import Tree, Variable
from outbox_pipeline.operations.adopt.survey import ANY_TOPIC


@dataclass(frozen=True, slots=True)
class ServerAccess:
    """The connection settings for Kafka Connect and Kafka, in two forms.

    `connect` and `kafka` contain the real secrets and are used to open connections.

    `keys` holds the same settings for writing to the definition file. In `keys`, each secret is
    replaced by a reference to an environment variable. `secrets` maps the name of each variable to its
    secret.
    """

    connect: Connect
    kafka: Kafka
    keys: Tree
    secrets: Mapping[str, str] = field(repr=False)


def server_access(url: str | None, bootstrap: str | None, properties: Path | None) -> ServerAccess:
    """Build the client settings from a Connect URL, Kafka bootstrap servers and a Kafka properties file.

    The URL can include credentials. The bootstrap server defaults to port 9092 on Connect's host. Without a
    URL, `keys` has no section `connect`. Raises UsageError for invalid input.
    """
    if url and (remedy := value_types.is_base_url(url)):
        raise UsageError("the address of Kafka Connect is not usable", remedy=remedy)
    parts = urlsplit((url or "").rstrip("/"))
    address = parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl()
    auth = ConnectAuth(unquote(parts.username or ""), Secret(unquote(parts.password or "")))
    client = {
        "bootstrap.servers": f"{parts.hostname or 'localhost'}:9092",
        **(_read_properties(properties) if properties else {}),
    }
    if bootstrap:
        client["bootstrap.servers"] = bootstrap
    if (found := kafka_refusals.find_problem(client)) is not None:
        raise UsageError(f"{found.key} {found.problem}", where=str(properties), remedy=found.remedy)
    secrets: dict[str, str] = {}

    def written(system: str, key: str, value: str) -> str | Variable:
        if not is_literal_secret(key, value):
            return value
        name = re.sub(r"\W", "_", f"OUTBOX_{system}_{key}").upper()
        secrets[name] = value
        return Variable(name)

    login = {"user": auth.user, "password": written("connect", "password", auth.password.value)}
    keys: Tree = {
        "kafka": {"client": {key: written("kafka", key, value) for key, value in client.items()}},
        **({"connect": {"url": address, **({"auth": login} if auth.user else {})}} if url else {}),
    }
    kafka = Kafka(client, ANY_TOPIC)
    return ServerAccess(Connect(url=address, auth=auth), kafka, keys, secrets)


def access_from(
    environ: Mapping[str, str], url: str | None, bootstrap: str | None = None, properties: Path | None = None
) -> ServerAccess:
    """Return `server_access`, with what is not given taken from the environment."""
    file = properties or environ.get("OUTBOX_KAFKA_CONFIG")
    return server_access(
        url or environ.get("OUTBOX_CONNECT_URL"),
        bootstrap or environ.get("OUTBOX_KAFKA_BOOTSTRAP"),
        Path(file) if file else None,
    )


def _read_properties(path: Path) -> dict[str, str]:
    try:
        lines = [line.strip() for line in path.read_text("utf-8").splitlines()]
    except (OSError, UnicodeDecodeError):
        raise UsageError("cannot be read as text", where=str(path)) from None
    pairs = (line.partition("=") for line in lines if line and not line.startswith("#"))
    return {key.strip(): value.strip() for key, _, value in pairs}
