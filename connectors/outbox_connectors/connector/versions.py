"""The range of tested server versions, and the features of each Debezium and Kafka Connect version.

The properties were looked up in the jars of Debezium 1.9.7, 2.5.4, 2.7.4, 3.0.8, 3.2.7 and 3.6.3. For a
change made between two of these versions, the release number is approximate. `make test-matrix` tests both
minimum versions.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Self

from outbox_connectors.errors import Unsupported

# The values of snapshot.mode with which a connector reads no existing row. `never` is the older name.
MODES_WITHOUT_SNAPSHOT: Final = ("no_data", "never")

_VERSION = re.compile(r"(\d+)\.(\d+)(?:\.(\d+))?(?:[.-]([A-Za-z]+)(\d*))?.*")
_QUALIFIERS = ("snapshot", "alpha", "beta", "cr", "final")


@dataclass(frozen=True, slots=True, order=True)
class Version:
    """A version of Debezium or Kafka that can be compared with other versions.

    `3.7.0.Beta1` is older than `3.7.0.Final`, and `3.7.0` means `3.7.0.Final`.
    """

    major: int
    minor: int
    micro: int = 0
    qualifier: tuple[int, int] = (_QUALIFIERS.index("final"), 0)

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a version such as `3.7.0.Final`, `3.7` or `3.8.0-SNAPSHOT`, or raise ValueError."""
        match = _VERSION.fullmatch(text.strip())
        if match is None:
            raise ValueError(f"not a Debezium version: {text!r}")

        major, minor, micro, word, number = match.groups()
        final = _QUALIFIERS.index("final")
        rank = _QUALIFIERS.index(word.lower()) if word and word.lower() in _QUALIFIERS else final
        return cls(int(major), int(minor), int(micro or 0), (rank, int(number or 0)))

    @property
    def release(self) -> str:
        """Major and minor version, such as `3.7`."""
        return f"{self.major}.{self.minor}"

    def __str__(self) -> str:
        rank, number = self.qualifier
        words = ("SNAPSHOT", "Alpha", "Beta", "CR", "Final")
        return f"{self.major}.{self.minor}.{self.micro}.{words[rank]}{number or ''}"


@dataclass(frozen=True, slots=True)
class Floor:
    """The minimum Debezium and Kafka Connect versions that a feature of outboxctl requires."""

    purpose: str
    debezium: Version
    connect: Version

    def shortfall(self, debezium: Version | None, connect: Version | None) -> str | None:
        """Describe which versions are too old, or return None. An unknown version is accepted."""
        too_old = []
        if debezium is not None and debezium < self.debezium:
            too_old.append(f"Debezium {debezium}")
        if connect is not None and connect < self.connect:
            too_old.append(f"Kafka Connect {connect.release}")

        if not too_old:
            return None
        return f"{' and '.join(too_old)} {'are' if len(too_old) > 1 else 'is'} too old for {self.purpose}"

    @property
    def remedy(self) -> str:
        return f"upgrade to at least Debezium {self.debezium.release} on Kafka Connect {self.connect.release}"


@dataclass(frozen=True, slots=True)
class KnownLoss:
    """A bug that makes Debezium lose rows without an error in versions before `fixed_in`."""

    fixed_in: Version
    rows: str


WATCHING: Final = Floor("watching", debezium=Version(1, 9), connect=Version(3, 4))
PROVISIONING: Final = Floor("provisioning and recovery", debezium=Version(2, 7), connect=Version(3, 6))
OLDEST_POSTGRES: Final = 14  # for everything
OLDEST_DECODING_STANDBY: Final = 16
NEWEST_POSTGRES: Final = 19
NEWEST_DEBEZIUM: Final = Version(3, 8)
NEWEST_CONNECT: Final = Version(4, 4)
# The version assumed for an externally managed connector. It supports every property, but can lose rows.
ASSUMED: Final = Version(3, 6)

# The first Kafka Connect version with each behaviour
STOPS_CONNECTORS: Final = Version(3, 5)  # KIP-875
CHANGES_OFFSETS: Final = Version(3, 6)  # KIP-875
CREATES_STOPPED: Final = Version(3, 7)  # KIP-980

# The first Debezium version with each behaviour
HAS_NO_DATA_MODE: Final = Version(2, 6)  # before, that snapshot.mode is called `never`
FAILS_WITHOUT_SLOT: Final = Version(3, 2)  # 2.7.4 and 3.0.8 create a new one instead (measured)
COMPARES_PUBLICATION: Final = Version(3, 3)  # before, it alters a filtered publication at every start
OMITS_SKIPPED_OPERATIONS: Final = Version(3, 6)  # from a publication that it creates
DROPS_ERROR_ON_MISSING: Final = Version(3, 6)  # the router's table.fields.additional.error.on.missing
FIXES_COMMIT_OFFSETS: Final = Version(3, 7)  # loses no rows when it resumes from a COMMIT (dbz#76)
UNWRAPS_TO_TOMBSTONES: Final = Version(3, 7)  # ExtractNewRecordState, by default; the oldest one measured
FIXES_COPY_PAGES: Final = Version(3, 7, 1)  # resumes a page of COPY at the right row (dbz#1554)
FAILS_BEFORE_PROMOTION: Final = Version(3, 8)  # by default, does not retry on a standby's copy of its slot

# Older versions ignore these properties.
PROPERTY_SINCE: Final[Mapping[str, Version]] = {
    "topic.prefix": Version(2, 0),
    "flush.lsn.source": Version(2, 1),
    "errors.max.retries": Version(2, 3),
    "event.converting.failure.handling.mode": Version(2, 6),
    "slot.failover": Version(3, 0, 5),
    "extended.headers.enabled": Version(3, 2),
    "publish.via.partition.root": Version(3, 2),
    "lsn.flush.timeout.action": Version(3, 2),
    "guardrail.collections.max": Version(3, 3),
    "guardrail.collections.limit.action": Version(3, 3),
    "lsn.flush.mode": Version(3, 4),
    "offset.mismatch.strategy": Version(3, 4),
}

# Older versions leave columns of these PostgreSQL types out of their records.
TYPE_SINCE: Final[Mapping[str, Version]] = {
    **dict.fromkeys(("vector", "halfvec", "sparsevec"), Version(3, 0)),  # DBZ-8121
    "tsvector": Version(3, 3),  # DBZ-8470
    **dict.fromkeys(("box", "circle", "line", "lseg", "path", "polygon"), Version(3, 7)),
}

KNOWN_LOSSES: Final = (
    KnownLoss(FIXES_COMMIT_OFFSETS, "rows of a transaction that is open across a restart (dbz#76)"),
    KnownLoss(Version(3, 7), "rows of a COPY that is interrupted by a restart (dbz#1554)"),  # 3.7.0: rarely
    KnownLoss(
        FAILS_WITHOUT_SLOT, "rows written while the slot was missing, because Debezium creates a new one"
    ),
)


def has_property(debezium: Version | None, key: str) -> bool:
    """Return whether a Debezium version reads this property. An unknown version is treated as the newest."""
    return debezium is None or key not in PROPERTY_SINCE or debezium >= PROPERTY_SINCE[key]


def mode_without_snapshot(debezium: Version | None) -> str:
    """Return the value of `snapshot.mode` that skips existing rows in this Debezium version."""
    return "never" if debezium is not None and debezium < HAS_NO_DATA_MODE else "no_data"


def refuse_old_postgres(server_version: int, where: str) -> None:
    """Raise Unsupported if PostgreSQL is too old. `server_version` is libpq's integer version number."""
    major = server_version // 10_000
    if major < OLDEST_POSTGRES:
        remedy = f"upgrade it to {OLDEST_POSTGRES} or later"
        raise Unsupported(f"PostgreSQL {major} is not supported", where=where, remedy=remedy)


def newer_than_tested(postgres: int, debezium: Version | None, connect: Version | None) -> str | None:
    """Describe which servers are newer than the tested releases, or return None.

    Unknown versions and patch releases of a tested version are accepted.
    """
    newer = [f"PostgreSQL {postgres} (tested up to {NEWEST_POSTGRES})"] if postgres > NEWEST_POSTGRES else []
    for name, found, tested in (
        ("Debezium", debezium, NEWEST_DEBEZIUM),
        ("Kafka Connect", connect, NEWEST_CONNECT),
    ):
        if found is not None and Version(found.major, found.minor) > tested:
            newer.append(f"{name} {found.release} (tested up to {tested.release})")

    if not newer:
        return None
    return f"{' and '.join(newer)} {'are' if len(newer) > 1 else 'is'} newer than the tested versions"


def topic_prefix(config: Mapping[str, str]) -> str:
    """Return the connector's topic prefix, which is also the key of its stored offset."""
    return config.get("topic.prefix") or config.get("database.server.name", "")  # before Debezium 2.0


def kafka_version(reported: str) -> Version | None:
    """Convert the version that a Connect worker reports to a Kafka version, or None if it is invalid.

    Confluent's builds report a platform version, such as `7.4.1-ccs`. Platform 8.x is Kafka 4.x, 7.x is Kafka
    3.x, 6.0 is Kafka 2.6, and 5.0 is Kafka 2.0 (Confluent's documentation, "Supported Versions").
    """
    try:
        version = Version.parse(reported)
    except ValueError:
        return None

    if not reported.endswith(("-ccs", "-ce")):
        return Version(version.major, version.minor, version.micro)
    if version.major >= 7:
        return Version(version.major - 4, version.minor)
    return Version(2, version.minor + (6 if version.major == 6 else 0))
