"""Kafka properties that librdkafka accepts and that cannot work are refused by name, without their values."""

from __future__ import annotations

import pytest

from outbox_connectors.definition_file.loading import loads
from outbox_connectors.errors import DefinitionError
from outbox_connectors.shared.kafka.kafka_refusals import find_problem
from unit.connectors.definitions import MINIMAL

LOGIN = {"sasl.username": "u", "sasl.password": "S3CRET-9"}
TLS = {"security.protocol": "SASL_SSL"}


@pytest.mark.parametrize(
    ("given", "key", "remedy"),
    [
        ({"sasl.mechanism": "PLAIN", **LOGIN}, "sasl.mechanism", "security.protocol: SASL_SSL"),
        ({"security.protocol": "ssl", **LOGIN}, "sasl.username", "security.protocol: SASL_SSL"),
        ({**TLS, **LOGIN}, "sasl.username", "sasl.mechanism: PLAIN"),
        ({**TLS, "sasl.mechanism": "PLAIN", "sasl.username": "u"}, "sasl.mechanism", "add sasl.password"),
        ({**TLS, "sasl.jaas.config": 'x password="S3CRET-9";'}, "sasl.jaas.config", "sasl.username"),
        ({"ssl.truststore.location": "/t.jks"}, "ssl.truststore.location", "ssl.ca.location"),
        ({"sasl_plain_password": "S3CRET-9"}, "sasl_plain_password", "sasl.password"),
    ],
)
def test_incompatible_kafka_client_properties_are_rejected_with_a_remedy(
    given: dict[str, str], key: str, remedy: str
) -> None:
    found = find_problem({"bootstrap.servers": "h:1", **given})
    assert found is not None
    assert (found.where, remedy in found.remedy) == (key, True)
    assert "S3CRET-9" not in found.problem + found.remedy


@pytest.mark.parametrize(
    "given",
    [
        {},
        {"security.protocol": "SSL", "ssl.ca.location": "/ca.pem"},
        {**TLS, "sasl.mechanisms": "SCRAM-SHA-512", **LOGIN},
        {"security.protocol": "sasl_plaintext", "sasl.mechanism": "PLAIN", **LOGIN},
        {**TLS, "sasl.mechanism": "OAUTHBEARER", "sasl.oauthbearer.method": "oidc"},
        {**TLS, "sasl.mechanism": "GSSAPI", "sasl.kerberos.service.name": "kafka"},
    ],
)
def test_valid_kafka_security_settings_are_accepted(given: dict[str, str]) -> None:
    assert find_problem({"bootstrap.servers": "h:1", **given}) is None


def test_error_for_an_ineffective_kafka_property_includes_the_line_number() -> None:
    login = "sasl.username: u, sasl.password: S3CRET-9"
    text = MINIMAL.replace('{bootstrap.servers: "kafka:9092"}', f"{{bootstrap.servers: h, {login}}}")
    with pytest.raises(DefinitionError, match=r"kafka\.client\.sasl\.username has no effect") as caught:
        loads(text, source="outbox.yaml", environ={})
    assert "S3CRET-9" not in str(caught.value)
    assert "outbox.yaml:9" in str(caught.value)


@pytest.mark.parametrize("key", ["user", "database"])
@pytest.mark.parametrize("reference", ["${secretsmanager:prod/outbox:name}", "x_${file:/s:name}"])
def test_connector_user_and_database_cannot_come_from_a_kafka_config_provider(
    key: str, reference: str
) -> None:
    value = {"user": "shop_cdc", "database": "shop"}[key]
    text = MINIMAL.replace(f"    {key}: {value}\n", f'    {key}: "{reference}"\n')
    with pytest.raises(DefinitionError, match=rf"connector\.{key} is a reference") as caught:
        loads(text, source="outbox.yaml", environ={})
    assert "\n" not in str(caught.value)


def test_connector_user_can_come_from_an_environment_variable() -> None:
    text = MINIMAL.replace("user: shop_cdc", "user: ${CDC_USER}")
    found = loads(text, source="outbox.yaml", environ={"CDC_USER": "me"})
    assert found.postgres.connector.user == "me"
