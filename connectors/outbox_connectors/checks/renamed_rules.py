"""Find properties, values and classes that were renamed or removed in Debezium 2.x and 3.x.

Debezium silently ignores unknown properties, so an outdated name is easy to miss. We verified that Debezium
3.7.0.Final supports none of the old property names. We did not verify which release removed each one, so the
release numbers are approximate. An old name is not reported for earlier versions, which may still need it. An
unknown version is treated as the newest.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from outbox_connectors.checks.finding_kinds import C, W, mistake
from outbox_connectors.connector import ignored_properties
from outbox_connectors.connector.config_view import View
from outbox_connectors.connector.ignored_properties import WhyIgnored
from outbox_connectors.connector.versions import PROVISIONING, Version
from outbox_connectors.findings import Finding, FindingKind

SOURCE: Final = "Debezium release notes, breaking changes"
VALUES: Final[dict[tuple[str, str], tuple[str, str]]] = {
    ("plugin.name", "wal2json"): ("2.0", "pgoutput"),
    ("plugin.name", "wal2json_rds"): ("2.0", "pgoutput"),
    ("plugin.name", "wal2json_streaming"): ("2.0", "pgoutput"),
    ("plugin.name", "wal2json_rds_streaming"): ("2.0", "pgoutput"),
    ("snapshot.mode", "exported"): ("2.0", "initial"),
    ("snapshot.mode", "never"): ("3.3", "no_data"),
}
CONVERTER: Final = "io.debezium.converters.ByteBufferConverter"
CONVERTER_NOW: Final = "io.debezium.converters.BinaryDataConverter"
_DELEGATE: Final = "delegate.converter.type=org.apache.kafka.connect.json.JsonConverter"
_UNWRAP: Final = "io.debezium.transforms.UnwrapFromEnvelope"
_EXTRACT: Final = "io.debezium.transforms.ExtractNewRecordState"


def _has_happened(view: View, release: str) -> bool:
    return not view.older_than(Version.parse(release))


def _properties(view: View) -> Iterator[Finding]:
    for ignored in ignored_properties.find(view):
        if ignored.why is WhyIgnored.RENAMED:
            yield _finding(view, ignored.key, ignored.since, ignored.instead)


def _values(view: View) -> Iterator[Finding]:
    for (key, value), (release, new) in VALUES.items():
        if view.get(key).lower() == value and _has_happened(view, release):
            cause = f"{key}={value} was removed in Debezium {release}, and is now rejected"
            # A worker whose version is not known may well be older than a recent release.
            may_work = view.debezium is None and Version.parse(release) > PROVISIONING.debezium
            yield mistake("renamed_option", W if may_work else C, cause, f"it is now {key}={new}", SOURCE)


def _classes(view: View) -> Iterator[Finding]:
    """Report converters and transformations whose class Debezium has removed."""
    for key in ("key.converter", "value.converter", "header.converter"):
        if view.get(key) == CONVERTER and _has_happened(view, "2.0"):
            cause = f"{key}={CONVERTER} was removed in Debezium 2.0, and Connect rejects a missing class"
            remedy = f"it is now {CONVERTER_NOW}, which needs {key}.{_DELEGATE}"
            yield mistake("renamed_option", C, cause, remedy, SOURCE)
    for alias in view.names("transforms"):
        key = f"transforms.{alias}.type"
        if view.get(key) == _UNWRAP:
            cause = f"{key}={_UNWRAP} was removed, and Connect rejects a missing class"
            yield mistake("renamed_option", C, cause, f"it is now {_EXTRACT}", SOURCE)


def _finding(view: View, key: str, release: str, new: str) -> Finding:
    """Report a property that Debezium has ignored since `release`. `new` is its replacement, if any."""
    cause = f"{key} is ignored since Debezium {release}"
    if not new or new in view.config:
        remedy = f"remove it: its replacement {new} is already set" if new else "remove it"
        # `check` lowers the severity of this kind to OK.
        return mistake("renamed_option", W, cause, remedy, SOURCE, kind=FindingKind.DIFFERS, assumes=(key,))

    severity = W
    if new == "topic.prefix":
        severity = C
        cause += ", and Connect rejects a configuration that lacks its replacement"

    value = view.get(key)
    if key == "sanitize.field.names":
        value = "avro" if view.true(key) else "none"
    return mistake("renamed_option", severity, cause, f"it is now {new}={value}", SOURCE, assumes=(key,))


RULES: Final = (
    _properties,
    _values,
    _classes,
)
