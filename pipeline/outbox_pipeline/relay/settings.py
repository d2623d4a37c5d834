"""The settings of a relay."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

DEFAULT_STRIPES: Final = 8
MAX_STRIPES: Final = 256
DEFAULT_BATCH: Final = 2000
MAX_BATCH: Final = 10_000
# Sizes are those of the uncompressed rows. A worker needs several times as much memory, because it also holds
# the records and the client's copies of them.
MAX_BATCH_BYTES: Final = 2_000_000  # a batch ends with the row that reaches this size
MAX_WORKER_BYTES: Final = 16_000_000  # a worker starts no batch while it is sending this much
BYTES_PER_ROW: Final = 500  # is added to a row's size in the worker's budget, for its Python objects
# If a worker is frozen for this long, PostgreSQL terminates its session, which releases its locks.
IDLE_SESSION_MS: Final = 10_000
LAST_POSITION: Final = 2**63 - 1


class OnPoison(StrEnum):
    """The policy for handling a row that can never be published."""

    SKIP = "skip"  # later events of the aggregate are published without it
    BLOCK_AGGREGATE = "block_aggregate"  # they wait until the dead letter is retried or discarded
    STOP = "stop"  # the relay exits, and the row stays in the outbox


@dataclass(frozen=True, slots=True, kw_only=True)
class RelaySettings:
    """The runtime options of the relay."""

    workers: int = 1
    batch: int = DEFAULT_BATCH
    on_poison: OnPoison = OnPoison.BLOCK_AGGREGATE
    until_empty: bool = False
    backlog_end: int = LAST_POSITION  # `until_empty` waits for the rows up to this position; set by `run`
