"""Distinguish a publisher's topics from other topics that match the same template. Performs no I/O.

With the route `${routedByValue}`, every topic in the cluster matches. The default prefix `outbox.event.` is
also shared by all services. Growth in unrelated topics must not be mistaken for delivery.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from outbox_connectors.connector.config_view import View, passes_filters
from outbox_connectors.connector.record_format import DEFAULT_HEARTBEAT_PREFIX
from outbox_connectors.definition import Definition
from outbox_pipeline.watch.sources.sample import ConnectSample, KafkaSample, PostgresSample, Sample
from outbox_pipeline.watch.verdict import UnreachableSource


def mark_foreign_topics(sample: Sample, definition: Definition | None) -> Sample:
    """Return the sample with unrelated topics listed in `KafkaSample.foreign_topics`.

    Unrelated topics are removed from the sample instead if only the definition's aggregates are published, or
    if every topic in the cluster matches the template. If the publisher's topics cannot be identified,
    nothing is removed, and `foreign_topics` is None. `definition` is None if there is no outbox.
    """
    kafka = sample.kafka
    if not isinstance(kafka, KafkaSample):
        return sample

    if definition is not None and definition.kafka.only_aggregates:
        return replace(sample, kafka=_only(kafka, set(sample.names.topics)))

    topics = set(kafka.totals())
    any_topic_fits = definition is not None and definition.kafka.topic == "{aggregate_type}"
    own = _own_topics(sample, topics, any_topic_fits=any_topic_fits)
    if own is None:
        return replace(sample, kafka=replace(kafka, foreign_topics=None))

    if definition is not None and isinstance(sample.connect, ConnectSample):
        config = sample.connect.config or {}
        own = {topic for topic in own if not _is_unrouted(topic, config, definition)}
    own.update(sample.names.topics)

    if any_topic_fits:  # the rest of the cluster is not even shown
        return replace(sample, kafka=_only(kafka, own))
    return replace(sample, kafka=replace(kafka, foreign_topics=frozenset(topics - own)))


def _own_topics(sample: Sample, topics: set[str], *, any_topic_fits: bool) -> set[str] | None:
    """Return the topics to which the publisher writes, or None if they cannot be determined."""
    connect, postgres = sample.connect, sample.postgres
    if not (isinstance(postgres, PostgresSample) and postgres.by_relay(sample.names.slot)):
        if isinstance(connect, UnreachableSource):
            return topics if topics and topics <= set(sample.names.topics) else None
        if connect is not None and connect.used_topics is not None:
            return set(connect.used_topics)

    # No list of used topics is available, so fall back on the definition.
    if any_topic_fits:
        return set(sample.names.topics) or None
    return topics


def _is_unrouted(topic: str, config: Mapping[str, str], definition: Definition) -> bool:
    """Return whether the connector uses a topic for something other than events, such as heartbeats."""
    view = View(config)
    if topic.startswith(view.get("topic.heartbeat.prefix") or DEFAULT_HEARTBEAT_PREFIX):
        return True

    name = topic.removeprefix(f"{view.get('topic.prefix')}.")
    if name == topic or topic == definition.kafka.topic:
        return False

    tables = (str(definition.outbox.table), str(definition.heartbeat_table))
    if name in ("message", view.get("topic.transaction") or "transaction", *tables):
        return True
    return bool(view.get("table.include.list")) and "." in name and passes_filters(config, name)


def _only(kafka: KafkaSample, topics: set[str]) -> KafkaSample:
    ends = {(topic, number): end for (topic, number), end in kafka.ends.items() if topic in topics}
    return replace(kafka, ends=ends)
