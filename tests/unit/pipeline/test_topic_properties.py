"""When a broker counts as reporting a change of a topic's properties."""

from __future__ import annotations

from confluent_kafka.admin import ConfigEntry, ConfigSource

from outbox_pipeline.servers.topics import _shows


def test_a_reset_is_shown_once_the_topic_has_no_value_of_its_own() -> None:
    def shown(source: ConfigSource) -> bool:
        entry = ConfigEntry("segment.ms", "500000", source=source)
        return _shows({"orders": {"segment.ms": entry}}, {"orders": {"segment.ms": None}})

    assert not shown(ConfigSource.DYNAMIC_TOPIC_CONFIG)
    assert shown(ConfigSource.DEFAULT_CONFIG)
