"""A literal secret is hidden, a reference to one is not."""

from __future__ import annotations

import pytest

from outbox_connectors.shared.text.masking import is_literal_secret, shown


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
def test_masking(key: str, value: str, printed: str) -> None:
    assert shown(key, value) == printed
    assert is_literal_secret(key, value) is ("***" in printed)


@pytest.mark.parametrize("key", ["ssl.keystore.certificate.chain", "ssl.truststore.certificates"])
def test_certificates_are_masked_as_kafka_does_but_are_no_finding(key: str) -> None:
    assert shown(f"producer.override.{key}", "-----BEGIN") == "***"
    assert not is_literal_secret(key, "-----BEGIN")
