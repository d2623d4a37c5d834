"""Render a connector's configuration for somebody else to deploy."""

from __future__ import annotations

from outbox_connectors.connector import strimzi
from outbox_connectors.connector.harmless_values import shown_config
from outbox_connectors.connector.profile import render as render_connector
from outbox_connectors.connector.versions import ASSUMED, Version
from outbox_connectors.definition import Definition
from outbox_connectors.definition_file import preserved_properties
from outbox_connectors.errors import Unreachable, UsageError
from outbox_connectors.shared.text.formatting import OnProgress
from outbox_connectors.shared.text.masking import HIDDEN
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.servers import postgres, time_limits


def check_resource_names(definition: Definition, clusters: dict[str, str]) -> None:
    """Raise UsageError if Kubernetes would not accept the name of a cluster or of the connector.

    `clusters` maps each option name to its value.
    """
    for where, name in {**clusters, "connect.connector": definition.connect.connector}.items():
        if not strimzi.is_resource_name(name):
            remedy = "use lower case letters, digits, '-' and '.'"
            raise UsageError(f"{name!r} is not a name that Kubernetes accepts", where=where, remedy=remedy)


def render_config(
    shard: Definition, version: Version, major: int, show_secrets: bool, warn: OnProgress
) -> dict[str, str]:
    """Return the configuration of a shard's connector for printing. `major` is PostgreSQL's version.

    Properties that are stored only in Kafka Connect are replaced with a placeholder. Secrets are masked
    unless `show_secrets` is set. A warning is printed in both cases.
    """
    config = render_connector(shard, debezium=version, postgres_major=major)
    preserve = shard.connect.preserve
    config = preserved_properties.to_store(config, preserve, dict.fromkeys(preserve, HIDDEN))
    for key in (key for key in preserve if config.get(key) == HIDDEN):
        warn(f"{key} is stored only in Kafka Connect: replace {HIDDEN} before you use the output")
    return config if show_secrets else _mask_secrets(config, warn)


def _mask_secrets(config: dict[str, str], warn: OnProgress) -> dict[str, str]:
    masked = shown_config(config)
    if hidden := [key for key in masked if masked[key] != config.get(key)]:
        warn(f"masked: {', '.join(hidden)}; to register this output, print it with render --show-secrets")
    return masked


def find_debezium_version(definition: Definition, text: str | None) -> Version:
    """Parse `text`, the value of --debezium, or query Kafka Connect for the version if it is None.

    Returns ASSUMED if Kafka Connect has no REST API. Raises Unreachable if the connector's plugin is not
    installed.
    """
    if text is not None:
        try:
            return Version.parse(text)
        except ValueError:
            raise UsageError(
                f"not a Debezium version: {text!r}", remedy="use a value such as 3.7.0.Final"
            ) from None

    if not definition.connect.has_api:
        return ASSUMED

    with ConnectClient(definition.connect, patience=time_limits.PLAN_REBALANCE) as client:
        version = client.debezium_version()
        if version is None:
            raise Unreachable(
                "no Debezium PostgreSQL connector is installed",
                where=client.where,
                remedy="install it, or pass --debezium VERSION",
            )
    return version


def read_postgres_major(definition: Definition) -> int:
    """Return the major version of the pipeline's PostgreSQL server."""
    with postgres.connect_as_admin(definition, "outboxctl", only_look=True) as conn:
        return postgres.server_major(conn)
