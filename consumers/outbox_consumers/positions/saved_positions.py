"""Read and save the rows of `<inbox>_position`."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import asdict, astuple, dataclass
from typing import Any

import psycopg
from psycopg.types.json import Jsonb

from outbox_consumers import sql
from outbox_consumers.inbox.claims import cursor_of
from outbox_consumers.positions.position import Partition, Position


@dataclass(frozen=True, slots=True)
class GroupKey:
    """Identifies a consumer group in an inbox."""

    consumer: str
    cluster: str
    group: str

    @property
    def parameters(self) -> dict[str, object]:
        return asdict(self)


@dataclass(frozen=True, slots=True)
class SaveResult:
    """What a save has found. Nothing was saved if `run_id` differs from the one that was given."""

    run_id: str
    group_version: str | None  # changes with the group's row, and is None if that row is gone
    rejected: Collection[Partition]


class SavedPositions:
    """The positions of one group. No method commits, and database errors propagate.

    A position is saved only if its row is unchanged since this object last read or saved it. That keeps a
    process from overwriting the work of a partition's next owner, or of a command.
    """

    def __init__(self, table: str, key: GroupKey) -> None:
        self._sql = sql.of(table)
        self._save = sql.compose("save_positions", table, server_run=sql.server_run(table))
        self._key = key.parameters
        self._revisions: dict[Partition, int] = {}

    def read(
        self, conn: psycopg.Connection[Any], partitions: Collection[Partition]
    ) -> dict[Partition, Position]:
        """Return the positions in those of these partitions that have one."""
        cursor = cursor_of(conn).execute(self._sql["read_positions"], self._key, prepare=False)
        rows = {(topic, number): values for topic, number, *values in cursor}

        positions = {}
        for partition in partitions:
            self._revisions[partition] = 0
            if partition in rows:
                self._revisions[partition], *values = rows[partition]
                positions[partition] = Position.of_row(*values)
        return positions

    def save(
        self,
        conn: psycopg.Connection[Any],
        positions: Mapping[Partition, Position],
        run_id: str | None = None,
    ) -> SaveResult:
        """Save positions in one statement. Pass `run_id` if they rest on work that was done on that run."""
        rows = [self._row(partition, position) for partition, position in positions.items()]
        values = self._key | {"run": run_id, "positions": Jsonb(rows)}
        ((present_run, group_version, written),) = cursor_of(conn).execute(self._save, values, prepare=False)

        saved = {(topic, number) for topic, number in written}
        for partition in saved:
            self._revisions[partition] = self._revisions.get(partition, 0) + 1
        return SaveResult(present_run, group_version, positions.keys() - saved)

    def release_other_groups(self, conn: psycopg.Connection[Any], topics: Collection[str]) -> None:
        """Cancel the debts of the consumer's other groups in topics where this group has taken them over."""
        values = self._key | {"topics": list(topics)}
        cursor_of(conn).execute(self._sql["cancel_debts_of_other_groups"], values)

    def _row(self, partition: Partition, position: Position) -> dict[str, object]:
        topic, number = partition
        return {
            "topic": topic,
            "partition": number,
            "topic_id": position.topic_id,
            "offset": position.offset,
            "leader_epoch": position.epoch,
            "owed": {name: astuple(debt) for name, debt in position.owed.items()},
            "revision": self._revisions.get(partition, 0),
        }


def cancel_debts(
    conn: psycopg.Connection[Any],
    table: str,
    consumer: str,
    names: Collection[str],
    topics: Collection[str] | None = None,
) -> None:
    """Cancel a consumer's debts of some types, by default in all topics. Does not commit."""
    if names:
        values = {"consumer": consumer, "types": list(names), "topics": topics and list(topics)}
        cursor_of(conn).execute(sql.of(table)["cancel_debts"], values, prepare=False)
