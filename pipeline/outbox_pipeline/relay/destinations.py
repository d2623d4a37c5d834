"""Create the relay's destination topics on first use, and cache their record size limits."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from threading import Lock

from outbox_connectors.definition import Definition, TopicSpec
from outbox_connectors.record import DEFAULT_TOPIC_LIMIT_BYTES
from outbox_pipeline.errors import AccessDenied, Failed, OutboxError
from outbox_pipeline.servers import topics


class TopicUnavailable(OutboxError):
    """A topic is missing and cannot be created at the moment, or the relay is not authorized to use it."""

    def __init__(self, topic: str, cause: str) -> None:
        super().__init__(cause, where=f"topic {topic}")
        self.topic = topic


@dataclass(slots=True)
class Destinations:
    """A cache of known topics and their size limits, shared by a worker's threads."""

    definition: Definition
    _limits: dict[str, int | None] = field(default_factory=dict)
    _lock: Lock = field(default_factory=Lock)

    def limits(self, names: Iterable[str]) -> dict[str, int | None]:
        """Return the maximum record size in bytes for each topic, creating any missing topics.

        Results are cached. The limit is None if compression is enabled, because the size of a record is then
        unknown until it is sent. Raises TopicUnavailable or Unreachable.
        """
        with self._lock:
            unknown = [name for name in names if name not in self._limits]
            for name in unknown:
                self._limits[name] = self._read_limit(name)
            return {name: self._limits[name] for name in names}

    def _read_limit(self, name: str) -> int | None:
        kafka = self.definition.kafka
        try:
            found = topics.inspect(kafka, [name])[name]
            if found is None:
                topics.create(kafka, [self._spec(name)])
                found = topics.inspect(kafka, [name])[name]
        except AccessDenied as error:
            raise TopicUnavailable(name, f"{error.problem}; {error.remedy}") from error
        except Failed as error:
            raise TopicUnavailable(name, error.problem) from error
        if found is None:
            raise TopicUnavailable(name, "was created but does not exist any more")
        compressed = {kafka.client.get(key) for key in ("compression.type", "compression.codec")} - {
            None,
            "none",
        }
        return None if compressed else int(found.config.get("max.message.bytes", DEFAULT_TOPIC_LIMIT_BYTES))

    def _spec(self, name: str) -> TopicSpec:
        kafka = self.definition.kafka
        known = {spec.name: spec for spec in kafka.aggregates.values()}
        return known.get(name) or replace(kafka.defaults, name=name)
