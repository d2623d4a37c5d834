"""A literal secret is hidden, a reference to one is not."""

from __future__ import annotations

import pytest

from outbox_connectors.connector import profile
from outbox_connectors.connector.harmless_values import shown, shown_config, shown_message
from outbox_connectors.shared.text.masking import is_literal_secret, without_secret


@pytest.mark.parametrize(
    ("key", "value", "printed"),
    [
        ("database.password", "x", "***"),
        ("database.password", "${env:X}", "${env:X}"),
        ("database.password", "${env:X}x", "***"),
        ("database.password", "${X:-x}", "***"),
        ("database.password", "", ""),
        ("producer.override.sasl.jaas.config", "... password='x';", "***"),
        ("producer.override.ssl.keystore.key", "-----BEGIN", "***"),
        ("transforms.outbox.table.field.event.key", "aggregate_id", "aggregate_id"),
        ("database.sslkey", "/key.pem", "/key.pem"),
        ("database.user", "x", "x"),
        ("value.converter.basic.auth.user.info", "u:x", "***"),
        ("value.converter.basic.auth.user.info", "${env:U}:${env:X}", "${env:U}:${env:X}"),
        ("ssl.key.pem", "-----BEGIN", "***"),
        ("schema.registry.url", "https://u:x@y@a/,https://:z@b", "https://u:***@a/,https://:***@b"),
        ("schema.registry.url", "https://${env:U}:${env:X}@a", "https://${env:U}:${env:X}@a"),
        ("schema.registry.url", "https://a:8081/b@c", "https://a:8081/b@c"),
        ("connection.url", "jdbc:postgresql://a/b?password=x&c=d", "jdbc:postgresql://a/b?password=***&c=d"),
    ],
)
def test_literal_secrets_are_masked_and_provider_references_are_shown(
    key: str, value: str, printed: str
) -> None:
    assert without_secret(key, value) == printed
    assert is_literal_secret(key, value) is ("***" in printed)


@pytest.mark.parametrize("key", ["ssl.keystore.certificate.chain", "ssl.truststore.certificates"])
def test_certificates_in_a_connector_config_are_masked_but_not_reported_as_secrets(key: str) -> None:
    assert without_secret(f"producer.override.{key}", "-----BEGIN") == "***"
    assert not is_literal_secret(key, "-----BEGIN")


def test_only_passwords_are_masked_in_the_generated_connector_config() -> None:
    hidden = {prop.key for prop in profile.properties() if shown(prop.key, "application/json") == "***"}
    assert hidden == {"database.password", "database.sslpassword"}


def test_a_non_debezium_connector_config_is_masked_except_class_and_secret_references() -> None:
    config = {"connector.class": "HttpSink", "keyfile": "${env:KEY}", "database.user": "scott/tiger"}
    assert shown_config(config) == config | {"database.user": "***"}


@pytest.mark.parametrize(
    ("key", "value", "message", "printed"),
    [
        (
            "connection.url",
            "jdbc:a:scott/tiger@db",
            "No driver for jdbc:a:scott/tiger@db.",
            "No driver for ***.",
        ),
        ("keyfile", "first line\nsecond", "cannot read first line second", "cannot read ***"),
        ("pin", "1", "Value 1 for configuration pin: 1 error", "Value *** for configuration pin: 1 error"),
        ("database.password", "debezium", "io.debezium.Error: 'debezium'", "io.debezium.Error: '***'"),
        ("database.password", "cdc", 'role "cdc"', 'role "cdc"'),
        ("database.password", "password", "password authentication failed", "password authentication failed"),
    ],
)
def test_secret_config_values_are_masked_in_error_messages(
    key: str, value: str, message: str, printed: str
) -> None:
    config = {"connector.class": "PostgresConnector", "database.user": "cdc", key: value}
    assert shown_message(message, config) == printed


def test_a_hash_salt_in_a_connector_property_name_is_masked_in_output() -> None:
    prefix = "column.mask.hash.v2.SHA-256.with.salt."
    config = {"connector.class": "PostgresConnector", f"{prefix}pepper": "a.b.c", f"{prefix}pep.per": "a.b.d"}
    assert list(shown_config(config).values()) == list(config.values())
    assert "pep" not in str(shown_config(config)) + shown_message(str(config), config)
