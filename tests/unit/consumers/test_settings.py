"""Kafka properties: completed, or refused with the reason."""

from __future__ import annotations

from typing import Any

import pytest

from outbox_consumers.errors import RefusedSetting, UsageError
from outbox_consumers.kafka.kafka_settings import checked, logging_errors, poll_budget

BROKER = {"bootstrap.servers": "h:1"}


def complete(**given: Any) -> dict[str, Any]:
    properties = {name.replace("_", "."): value for name, value in given.items()}
    return checked(BROKER | properties, name="billing", batch_size=100)


def test_consumer_gets_safe_default_kafka_settings() -> None:
    settings = complete()
    assert settings["group.id"] == "billing"
    assert settings["enable.auto.commit"] == "true"
    assert settings["enable.auto.offset.store"] == "false"
    assert settings["auto.offset.reset"] == "error"
    assert settings["isolation.level"] == "read_committed"
    assert settings["partition.assignment.strategy"] == "cooperative-sticky"
    # A queue of this size stalls without the short back-off.
    assert (settings["queued.min.messages"], settings["fetch.queue.backoff.ms"]) == (1000, 10)


def test_the_short_heartbeat_applies_only_if_the_user_and_the_broker_set_none() -> None:
    assert complete()["heartbeat.interval.ms"] == 500
    assert complete(heartbeat_interval_ms=3000)["heartbeat.interval.ms"] == 3000
    assert "heartbeat.interval.ms" not in complete(group_protocol="consumer")


def test_user_kafka_settings_override_the_defaults_except_auto_offset_reset() -> None:
    settings = complete(
        group_id="g", fetch_wait_max_ms=5, auto_offset_reset="earliest", enable_auto_commit=True
    )
    assert (settings["group.id"], settings["fetch.wait.max.ms"]) == ("g", 5)
    assert settings["auto.offset.reset"] == "error"


@pytest.mark.parametrize(
    ("given", "reason"),
    [
        ({"enable.auto.commit": False}, "offsets would never be committed"),
        ({"enable.auto.offset.store": "true"}, "a crash would lose events"),
        ({"isolation.level": "read_uncommitted"}, "aborted transactions"),
        ({"auto.offset.reset": "latest"}, 'pass Consumer(..., start="latest")'),
        ({"auto.commit.interval.ms": 0}, "disables offset commits"),
        ({"default.topic.config": {"auto.offset.reset": "latest"}}, "properties inside it are not checked"),
        ({"group.protocol": "consumer", "session.timeout.ms": 6000}, "the broker sets it"),
        ({"group.protocol": "consumer", "partition.assignment.strategy": "range"}, "the broker sets it"),
    ],
    ids=lambda value: next(iter(value)) if isinstance(value, dict) else "",
)
def test_unsafe_kafka_consumer_settings_are_rejected_with_the_reason(
    given: dict[str, Any], reason: str
) -> None:
    with pytest.raises(RefusedSetting) as caught:
        checked(BROKER | given, name="billing", batch_size=100)
    assert reason in str(caught.value)
    assert str(caught.value).startswith("Consumer('billing'): ")


def test_metadata_max_age_is_set_only_with_the_default_refresh_interval() -> None:
    assert complete()["metadata.max.age.ms"] == 900_000
    assert "metadata.max.age.ms" not in complete(topic_metadata_refresh_interval_ms=1000)
    assert "metadata.max.age.ms" not in checked(BROKER, name="billing", batch_size=1, patterns=True)


def test_assignment_strategy_is_not_set_with_the_new_consumer_group_protocol() -> None:
    assert "partition.assignment.strategy" not in complete(group_protocol="consumer")


def test_a_consumer_without_bootstrap_servers_is_rejected() -> None:
    with pytest.raises(UsageError, match=r"bootstrap\.servers"):
        checked({}, name="billing", batch_size=1)


def test_exceptions_in_kafka_callbacks_are_logged_instead_of_raised(caplog: pytest.LogCaptureFixture) -> None:
    def broken(_: object) -> None:
        raise RuntimeError("mine")

    settings = checked(BROKER | {"stats_cb": broken}, name="billing", batch_size=1)
    settings["stats_cb"]("{}")
    logging_errors("error_cb", broken)("x")
    assert "stats_cb raised" in caplog.text


def test_time_budget_between_polls_is_a_third_of_max_poll_interval() -> None:
    assert poll_budget({}) == 100
    assert poll_budget({"max.poll.interval.ms": "6000"}) == 2


@pytest.mark.parametrize(
    ("given", "remedy"),
    [
        ({"sasl_mechanism": "PLAIN"}, "security.protocol"),
        ({"security_protocol": "SASL_SSL"}, "sasl.mechanism"),
    ],
)
def test_error_for_incomplete_sasl_settings_mentions_the_missing_property(
    given: dict[str, str], remedy: str
) -> None:
    with pytest.raises(UsageError, match=remedy) as caught:
        complete(sasl_username="u", sasl_password="S3CRET-9", **given)
    assert "S3CRET-9" not in str(caught.value)
