"""The replicas of new topics follow the size of the cluster, unless the definition gives a number."""

from __future__ import annotations

import pytest

from outbox_connectors.connector import profile
from outbox_connectors.connector.drift import drift
from outbox_connectors.definition import TopicSpec
from outbox_connectors.definition_file.loading import loads
from unit.connectors.definitions import MINIMAL

AUTOMATIC = loads(MINIMAL, source="", environ={})


@pytest.mark.parametrize(
    ("brokers", "replicas", "in_sync"), [(1, 1, None), (2, 2, "1"), (3, 3, "2"), (9, 3, "2")]
)
def test_a_new_topic_accepts_writes_while_one_of_its_brokers_is_down(brokers, replicas, in_sync):
    spec = TopicSpec("t").on_brokers(brokers)
    assert (spec.replication_factor, spec.config.get("min.insync.replicas")) == (replicas, in_sync)

    config = profile.render_for_oldest(profile.on_brokers(AUTOMATIC, brokers))
    assert config["topic.creation.default.replication.factor"] == str(replicas)
    assert config.get("topic.creation.default.min.insync.replicas") == in_sync
    assert drift(AUTOMATIC, config, 14) == ()


def test_explicit_settings_of_a_topic_are_kept():
    assert TopicSpec("t", 6, 1).on_brokers(3) == TopicSpec("t", 6, 1)
    assert TopicSpec("t", config={"min.insync.replicas": "3"}).on_brokers(3).config == {
        "min.insync.replicas": "3"
    }


def test_a_connector_that_can_no_longer_create_topics_has_drifted():
    config = profile.render_for_oldest(profile.on_brokers(AUTOMATIC, 3))
    del config["topic.creation.default.replication.factor"]
    assert [one.key for one in drift(AUTOMATIC, config, 14)] == ["topic.creation.default.replication.factor"]
