"""What a rename, a merge or a split of consumers transfers."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from outbox_consumers.names.handled_events import TopicAndType
from outbox_consumers.names.stored_groups import StoredGroup


@dataclass(frozen=True, slots=True)
class FormerRows:
    """The numbers of rows that the inbox holds under the former name."""

    ids: int = 0
    dead_letters: int = 0
    parked: int = 0
    jobs: int = 0
    under_both_names: int = 0  # ids that the new name has claimed too

    @property
    def unfinished(self) -> int:
        return self.dead_letters + self.parked + self.jobs


@dataclass(frozen=True, slots=True)
class RenamePlan:
    """The rows, events and consumer groups that a rename, a merge or a split transfers."""

    former_name: str
    rows: FormerRows
    former_groups: Sequence[StoredGroup]
    own_groups: Sequence[StoredGroup]
    is_split: bool = False
    readers: Sequence[StoredGroup] = ()  # the former groups whose offsets are taken over
    offsets_from: StoredGroup | None = None  # the only one of these, unless it keeps its group id
    doubt: str = ""  # why both consumers may be meant to apply the events
    taken_over: Collection[TopicAndType] = ()  # handled by the former name, and now by the new one
    to_take_over: Collection[TopicAndType] = ()  # from any name, with this command or a further one
    left_out: Collection[TopicAndType] = ()  # handled by the former name, and not by the new one
    common: Collection[TopicAndType] = ()  # both names have been handling these
    is_level: bool = True  # both names have finished the same events of `common`
    reads_again: bool = False  # the former name may have skipped some events of `taken_over`

    @property
    def is_empty(self) -> bool:
        return not (self.former_groups or self.rows.ids or self.rows.jobs)
