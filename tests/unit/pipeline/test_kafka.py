"""The administrator's client: what it does by itself, and what the definition may change."""

from __future__ import annotations

from concurrent.futures import Future
from dataclasses import replace
from typing import Any

import pytest
from confluent_kafka import KafkaError, KafkaException

from outbox_connectors.definition import Kafka, TopicSpec
from outbox_connectors.errors import AccessDenied, DefinitionError, ExitCode, LoginFailed, Unreachable
from outbox_connectors.shared.kafka.kafka_refusals import Bootstrap
from outbox_pipeline.servers import kafka


def reached_by(**properties: str) -> Kafka:
    """Describe a Kafka that is reached with these properties, underscores for dots."""
    client = {name.replace("_", "."): value for name, value in properties.items()}
    return Kafka(client=client, topic="t", defaults=TopicSpec("t", 3, 1, {}), aggregates={})


@pytest.fixture
def options(monkeypatch: pytest.MonkeyPatch) -> list[dict[str, Any]]:
    """Collect the options of the clients that are made."""
    made: list[dict[str, Any]] = []
    monkeypatch.setattr(kafka, "AdminClient", lambda options, logger: made.append(options))
    return made


def test_kafka_admin_client_refreshes_metadata_every_second_by_default(options: list[dict[str, Any]]) -> None:
    """With the client's own five minutes it waits for a controller until its request times out."""
    kafka.open_administrator(reached_by(bootstrap_servers="kafka:9092"))
    assert options[0]["topic.metadata.refresh.interval.ms"] == 1000


def test_definition_overrides_the_kafka_admin_client_defaults(options: list[dict[str, Any]]) -> None:
    kafka.open_administrator(reached_by(topic_metadata_refresh_interval_ms="30000"))
    assert options[0]["topic.metadata.refresh.interval.ms"] == "30000"


@pytest.mark.parametrize(
    ("code", "kind"),
    [
        (KafkaError._AUTHENTICATION, LoginFailed),
        (KafkaError.SASL_AUTHENTICATION_FAILED, LoginFailed),
        (KafkaError._TRANSPORT, Unreachable),
        (KafkaError._SSL, Unreachable),
    ],
)
def test_kafka_login_failure_is_distinguished_from_an_unreachable_broker(
    code: int, kind: type[Unreachable]
) -> None:
    error = kafka.unreachable(Bootstrap("kafka:9092"), [KafkaError(code)])
    assert type(error) is kind
    assert error.exit_code is ExitCode.UNREACHABLE


REFUSED = "Connect to ipv4#127.0.0.1:9092 failed: Connection refused (after 0ms in state CONNECT)"
UNRESOLVED = "Failed to resolve 'kafka:9092': Name or service not known (after 2ms in state CONNECT)"


@pytest.mark.parametrize(
    ("messages", "advertised"),
    [
        ([f"kafka:9092/1: {UNRESOLVED}"], "kafka:9092"),
        (
            [f"sasl_ssl://kafka:9092/1: {UNRESOLVED}", "Failed to get metadata: Local: Timed out"],
            "kafka:9092",
        ),
        ([f"GroupCoordinator: kafka:9092: {UNRESOLVED}"], "kafka:9092"),
        ([f"localhost:9092/1: {REFUSED}"], "localhost:9092"),
        (
            [f"kafka:9092/1: {UNRESOLVED}", "localhost:90/bootstrap: Connect to ipv6#[::1]:90 failed"],
            "kafka:9092",
        ),
        # The bootstrap address is wrong, or the broker has stopped.
        ([f"kafka:9092/bootstrap: {UNRESOLVED}"], None),
        ([f"localhost:90/1: {REFUSED}"], None),
        ([f"kafka:9092/1: {UNRESOLVED}", f"localhost:90/bootstrap: {REFUSED}"], None),
        (["kafka:9092/1: Disconnected: connection closed by peer (after 9000ms in state UP)"], None),
    ],
)
def test_kafka_error_distinguishes_a_bad_advertised_address_from_a_bad_bootstrap_one(
    messages: list[str], advertised: str | None
) -> None:
    reasons = [KafkaError(KafkaError._TRANSPORT, message) for message in messages]
    error = kafka.unreachable(Bootstrap("other:90,localhost:90"), reasons)
    assert ("advertis" in str(error)) == (advertised is not None)
    assert ("bootstrap.servers" in error.remedy) == (advertised is None)
    assert advertised is None or f"at {advertised}, " in error.problem


def test_kafka_connection_errors_share_an_error_code_only_if_they_share_a_suggested_fix() -> None:
    reasons = (
        KafkaError(KafkaError._TRANSPORT, f"kafka:9092/bootstrap: {REFUSED}"),
        KafkaError(KafkaError._RESOLVE, f"kafka:9092/bootstrap: {UNRESOLVED}"),
        KafkaError(KafkaError._TRANSPORT, f"first:9092/1: {REFUSED}"),
        KafkaError(KafkaError._TRANSPORT, f"second:9092/2: {REFUSED}"),
        KafkaError(KafkaError._TIMED_OUT),
        KafkaError(KafkaError._AUTHENTICATION),
        KafkaError(KafkaError._SSL),
        KafkaError(KafkaError._SSL, "certificate verify failed"),
    )
    servers = Bootstrap("kafka:9092")
    errors = [kafka.unreachable(servers, []), *(kafka.unreachable(servers, [one]) for one in reasons)]

    pairs = {(error.code, error.remedy) for error in errors}
    assert len(pairs) == len({error.code for error in errors}) == len({error.remedy for error in errors}) == 6


@pytest.mark.parametrize("code", sorted(kafka.AUTHORIZATION_ERRORS))
def test_kafka_authorization_errors_are_raised_as_access_denied(code: int) -> None:
    answer: Future[None] = Future()
    answer.set_exception(KafkaException(KafkaError(code)))
    admin = kafka.open_administrator(reached_by(bootstrap_servers="127.0.0.1:1"))
    with pytest.raises(AccessDenied, match="Kafka denies access"):
        admin.wait(answer, 1.0)


@pytest.mark.parametrize("module", ["os:system", "unittest.__main__", "", "no_such_module", "os"])
def test_the_oauth_callback_setting_must_name_a_module_that_defines_the_callback(module: str) -> None:
    with pytest.raises(DefinitionError, match="defines the function oauth_cb"):
        kafka.open_administrator(replace(reached_by(), client={"oauth_cb": module}))
