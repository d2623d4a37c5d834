"""The verdict of a pipeline health check: the main problem, its severity, its cause and what to do."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from outbox_connectors.findings import Finding

BRIEF_SECONDS = 60.0  # a shorter measurement may have hit or missed a single burst of WAL


class End(StrEnum):
    """The two possible outcomes of accumulating WAL: the slot is invalidated, or the disk fills up."""

    INVALIDATION = "invalidation"
    DISK = "disk"


@dataclass(frozen=True, slots=True)
class SecondsLeft:
    """A forecast of the time until the slot is invalidated or the disk is full.

    `earliest` is the worst case and `expected` the likely case, based on `history_seconds` of history. Each
    is None if the limit is not expected to be reached, for example because no WAL is being written. If
    `used_seconds` is set, `expected` is based on only that much recent history. The older history is then
    used only to find busier periods for `earliest`.
    """

    end: End
    earliest: float | None
    expected: float | None
    history_seconds: float
    used_seconds: float | None = None
    by_timeout: bool = False  # it follows from idle_replication_slot_timeout, not from a rate

    @property
    def soonest(self) -> float | None:
        """The worst-case estimate, or the expected value if there is no worst-case estimate."""
        return self.expected if self.earliest is None else self.earliest

    @property
    def is_premature(self) -> bool:
        """Whether to hide the forecast, because it looks a day or more ahead from under a minute of data."""
        if self.by_timeout or self.history_seconds >= BRIEF_SECONDS:
            return False
        return self.soonest is None or self.soonest >= 86_400


@dataclass(frozen=True, slots=True)
class UnreachableSource:
    """A source that could not be sampled, and why."""

    source: str
    reason: str
    remedy: str = ""
    refused: bool = False  # True: it rejected us, or it is another service; False: it did not answer


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict(Finding):
    """The overall diagnosis of a pipeline: its most important finding, and what else is known."""

    findings: tuple[Finding, ...]  # outranked by the verdict, most important first
    unreachable: tuple[UnreachableSource, ...]
    notes: tuple[str, ...]  # breaks in the history (restart, failover, recreated slot), missing rights
    seconds_left: SecondsLeft | None
    catch_up_seconds: float | None
    shards: tuple[Verdict, ...] = ()  # of each shard, if there are several
    present_state: Finding | None = None  # of a precaution: what the verdict would be without precautions
    caveats: tuple[str, ...] = ()  # the notes that are relevant to this verdict and are shown with it

    @property
    def key(self) -> str:
        """The key of its `VerdictKind`."""
        return self.code

    @property
    def all_findings(self) -> tuple[Finding, ...]:
        """All findings, starting with the main finding."""
        return (Finding.of(self, code=self.code, restates=self.restates), *self.findings)
