"""Query and commit offsets in Kafka, and choose the offsets at which a group starts."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal, TypeAlias, TypeVar

from confluent_kafka import OFFSET_END, Consumer, KafkaError, KafkaException, TopicPartition

from outbox_connectors.shared.kafka.committed_offsets import CommittedOffset
from outbox_connectors.shared.kafka.watermarks import fetch_watermarks
from outbox_connectors.shared.text.formatting import count
from outbox_connectors.shared.text.quantities import some_of
from outbox_consumers.handlers.settings import Expired, require_choice
from outbox_consumers.positions.position import Partition

Start: TypeAlias = Literal["earliest", "latest"]

REQUEST_SECONDS: Final = 10.0
COORDINATOR_SECONDS: Final = 30.0  # a new cluster creates the topic of offsets at the first request
_NO_COORDINATOR: Final = (
    KafkaError.COORDINATOR_LOAD_IN_PROGRESS,
    KafkaError.COORDINATOR_NOT_AVAILABLE,
    KafkaError.NOT_COORDINATOR,
)
_PAUSE_SECONDS: Final = 0.1

Answer = TypeVar("Answer")


@dataclass(frozen=True, slots=True)
class OffsetRules:
    """Settings for the start position of a new group, and for records that expire before they are read."""

    start: Start = "earliest"
    expired: Expired = "stop"

    def __post_init__(self) -> None:
        require_choice("start", self.start, Start)

    def starts_at_end(self, *, is_new: bool) -> bool:
        """Return whether a consumer skips the existing records. `start` applies only to its first start."""
        return is_new and self.start == "latest"


def describe_old_events(consumer: str, held: Mapping[Partition, range]) -> str | None:
    """Report how many records there are in the partitions that are new to a consumer, if there are any."""
    topics = sorted({topic for (topic, _), offsets in held.items() if offsets})
    if not topics:
        return None
    events = count(sum(map(len, held.values())), "old event")
    return f"{consumer} is new to {some_of(topics)}, and will first read up to {events}"


def read_held_offsets(client: Consumer, topics: Mapping[str, tuple[str, int]]) -> dict[Partition, range]:
    """Return the offsets that each partition holds. `topics` has the id and partition count of each topic."""
    return {
        (name, number): read_held(client, (name, number))
        for name, (_, partitions) in sorted(topics.items())
        for number in range(partitions)
    }


def read_held(client: Consumer, partition: Partition) -> range:
    """Return the offsets that a partition holds."""
    return range(*fetch_watermarks(client, *partition, REQUEST_SECONDS))


def starts_in(
    topic_ids: Mapping[str, str], held: Mapping[Partition, range], *, latest: bool
) -> dict[str, Any]:
    """Return the entries of `<inbox>_group.starts` for a group that starts at either end of these offsets."""
    starts: dict[str, Any] = {topic: [topic_ids[topic], []] for topic, _ in held}
    for topic, partition in sorted(held):
        offsets = held[topic, partition]
        starts[topic][1].append(offsets.stop if latest else offsets.start)
    return starts


def first_offset(began: Sequence[Any], topic_id: str, partition: int) -> int:
    """Return the offset at which a group started. `began` is the topic's entry in `<inbox>_group`."""
    first_id, starts = began
    return int(starts[partition]) if topic_id == first_id and partition < len(starts) else 0


def read_offsets_at(
    client: Consumer, partitions: Collection[Partition], milliseconds: int
) -> dict[Partition, int]:
    """Return each partition's first offset at or after a time, or a negative value if there is none."""
    asked = [TopicPartition(topic, partition, milliseconds) for topic, partition in partitions]
    answers = _require_success(client.offsets_for_times(asked, REQUEST_SECONDS))
    return {(answer.topic, answer.partition): answer.offset for answer in answers}


def read_ends(
    client: Consumer, partitions: Collection[Partition], seconds: float
) -> dict[Partition, tuple[int, int | None]]:
    """Return the end offset and the present leader epoch of each partition. Kafka errors propagate."""
    # Kafka accepts this constant in place of a timestamp (KIP-79).
    answers = client.offsets_for_times([TopicPartition(*one, OFFSET_END) for one in partitions], seconds)
    return {(one.topic, one.partition): (one.offset, one.leader_epoch) for one in answers}


def read_committed_offsets(
    client: Consumer, partitions: Collection[Partition], seconds: float = REQUEST_SECONDS
) -> dict[Partition, CommittedOffset]:
    """Return the group's committed offsets. Waits for its coordinator, and lets other errors propagate."""
    asked = [TopicPartition(*partition) for partition in partitions]
    if not asked:
        return {}
    answers = ask_coordinator(lambda: _require_success(client.committed(asked, seconds)), seconds)
    return {(answer.topic, answer.partition): CommittedOffset.of(answer) for answer in answers}


def ask_coordinator(request: Callable[[], Answer], seconds: float) -> Answer:
    """Repeat a request for up to `seconds` while the group's coordinator is starting or moving."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            return request()
        except KafkaException as error:
            if error.args[0].code() not in _NO_COORDINATOR or time.monotonic() >= deadline:
                raise
        time.sleep(_PAUSE_SECONDS)


def commit(client: Consumer, offsets: list[TopicPartition]) -> None:
    """Commit offsets and wait for the broker's response. Raises KafkaException on failure."""
    _require_success(client.commit(offsets=offsets, asynchronous=False))


def _require_success(answers: Sequence[TopicPartition]) -> Sequence[TopicPartition]:
    for answer in answers:
        if answer.error is not None:
            raise KafkaException(answer.error)
    return answers
