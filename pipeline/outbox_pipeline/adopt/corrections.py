"""Decide which properties need correcting when an existing connector is adopted. No I/O.

A correction makes delivery safer, for example by changing a setting that can lose events. It never
changes the format of event records. `outboxctl apply` makes the actual changes.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from outbox_connectors import checks
from outbox_connectors.checks.codes import Trait, has_trait
from outbox_connectors.checks.value_rules import EXPECTATIONS
from outbox_connectors.connector import profile
from outbox_connectors.connector.config_view import View, passes_filters
from outbox_connectors.connector.ownership import EXCLUDED, has_heartbeat_table, why_no_heartbeat
from outbox_connectors.connector.record_format import (
    DELEGATING_CONVERTERS,
    JSON_CONVERTER,
    REGEX_ROUTER,
    TOPIC_MATCHES,
    pattern,
)
from outbox_connectors.connector.table_topics import table_topics
from outbox_connectors.connector.versions import HAS_NO_DATA_MODE, PROVISIONING
from outbox_connectors.definition import HEARTBEAT_ROUTER, Definition, Encoding
from outbox_connectors.errors import Refused
from outbox_connectors.findings import Finding, FindingKind, Problem
from outbox_connectors.shared.text.quantities import some_of
from outbox_connectors.shared.text.shell import outboxctl
from outbox_connectors.value_types import TOPIC_PLACEHOLDER
from outbox_pipeline.adopt.survey import Survey
from outbox_pipeline.servers.postgres.auxiliary_tables import SUFFIXES

_DELEGATE: Final = "value.converter.delegate.converter.type"
_PREDICATE: Final = "isNoHeartbeat"
_NOW_STOPS: Final = (
    "after the change, a failing row stops the task, so first check the worker's log for such rows"
)
# Maps the code of each event-loss finding to the property values that fix it.
_SAFE_VALUES: Final[Mapping[str, Mapping[str, str]]] = {
    **{expected.code: {expected.key: expected.good[0]} for expected in EXPECTATIONS},
    "heartbeat_too_often": {"heartbeat.interval.ms": "10000"},
    "offset_mismatch_strategy": {"offset.mismatch.strategy": "no_validation"},
    "producer_idempotence": {"producer.override.enable.idempotence": "true"},
    "snapshot_mode": {"snapshot.mode": "no_data"},
    "snapshot_threads": {"snapshot.max.threads": "1"},
}


@dataclass(frozen=True, slots=True)
class Correction:
    """A cause of event loss, and the connector properties that fix it."""

    code: str
    problem: Problem
    properties: Mapping[str, str]


def findings(survey: Survey, config: Mapping[str, str]) -> list[Finding]:
    """Return the problems in a connector configuration, given the existing table and server versions."""
    return checks.check(
        config,
        debezium=survey.debezium,
        postgres_major=survey.postgres_major,
        table=survey.table,
        own_format=True,
    )


def needed(survey: Survey, definition: Definition) -> list[Correction]:
    """List the configuration changes that an existing connector needs to deliver events safely.

    `definition` describes the connector as it is now, before any of these changes.
    """
    found = [
        Correction(
            one.code,
            Problem(
                one.summary,
                reason=one.reason,
                explanation=(*one.explanation, _NOW_STOPS if has_trait(one, Trait.DROPS_ROWS) else ""),
            ),
            _SAFE_VALUES[one.code],
        )
        for one in findings(survey, survey.connector.config)
        if one.kind is FindingKind.LOSES_EVENTS and one.code in _SAFE_VALUES
    ]
    if survey.connector.view.get("snapshot.mode") == "always":
        problem = Problem(
            "snapshot.mode=always publishes every row again at each start, including restarts by apply"
        )
        found.append(Correction("snapshot_mode", problem, _SAFE_VALUES["snapshot_mode"]))
    harmful = set(_harmful(survey, definition))
    found = [one for one in found if one.code not in harmful]
    return [
        *found,
        *_own_tables(survey),
        *_other_tables(survey, definition),
        *_heartbeat_table(survey, definition),
        *_foreign_messages(survey, definition),
    ]


def _harmful(survey: Survey, definition: Definition) -> Iterator[str]:
    """Yield the codes of the configuration problems that are unsafe to fix on this connector.

    A fix is unsafe if it could break the connector or its consumers. For example, one fix turns off
    transaction metadata. That fix is unsafe if the connector has already written to the transaction
    topic, because a consumer may depend on the topic.
    """
    if len(survey.captured) > 1 and not survey.connector.option("predicate"):
        yield "errors_tolerance"  # its router fails on the rows of the other tables
    name = survey.connector.view.get("topic.transaction") or "transaction"
    if f"{definition.connect.topic_prefix}.{name}" in survey.used_topics:
        yield "transaction_metadata"  # somebody may read that topic
    if survey.debezium is None or survey.debezium < HAS_NO_DATA_MODE:
        yield "snapshot_mode"  # no_data does not exist yet


def corrected(config: Mapping[str, str], corrections: list[Correction]) -> dict[str, str]:
    """Return a configuration with corrections applied."""
    return dict(config) | {key: value for one in corrections for key, value in one.properties.items()}


def has_own_heartbeat(survey: Survey) -> bool:
    """Return whether the connector has heartbeats enabled and `heartbeat.action.query` set.

    With both settings, the connector keeps its slot advancing even when no events are written.
    """
    return survey.connector.view.heartbeats and "heartbeat.action.query" in survey.connector.config


def why_no_heartbeat_table(survey: Survey, definition: Definition) -> str | None:
    """Return the reason why the connector must not capture the heartbeat table, or None."""
    record, publication, table = definition.record, survey.publication, definition.heartbeat_table
    if survey.debezium is None or survey.debezium < PROVISIONING.debezium:
        return f"Debezium is older than {PROVISIONING.debezium.release}"
    if survey.connector.view.may_be_heartbeat_target(str(table)):
        return f"the connector's own heartbeat uses the name {table}"
    if Encoding.OTHER in (record.key, record.value):
        return "the connector's converter may fail on the rows of a heartbeat table"
    if publication and not (
        publication.ours or publication.all_tables or table.schema in publication.schemas
    ):
        return f"only {publication.owner} may add a heartbeat table to the publication"
    config = corrected(survey.connector.config, list(_own_tables(survey)))
    config |= _capturing_heartbeats(config, definition)
    if definition.heartbeat_topic != definition.heartbeat_table_topic:
        config |= _moving_heartbeats(config, definition)
    return why_no_heartbeat(definition, config, topic_exists=True)


def _capturing_heartbeats(config: Mapping[str, str], definition: Definition) -> dict[str, str]:
    """Return the properties that make the connector capture the heartbeat table, bypassing the router."""
    view, table = View(config), str(definition.heartbeat_table)
    found = {}
    if not passes_filters(config, table) and not view.get("table.exclude.list"):
        found["table.include.list"] = ",".join((*view.names("table.include.list"), pattern(table)))
    if not view.option(view.routers[0], "predicate"):
        found |= _bypassing_router(view, [definition.heartbeat_table_topic])
    if found and (limit := view.number("guardrail.collections.max", 0)) > 0:
        found["guardrail.collections.max"] = str(limit + 1)
    if view.get("value.converter") in DELEGATING_CONVERTERS and not view.get(_DELEGATE):
        found |= {_DELEGATE: JSON_CONVERTER, f"{_DELEGATE}.schemas.enable": "false"}
    return found


def _moving_heartbeats(config: Mapping[str, str], definition: Definition) -> dict[str, str]:
    """Return the properties that rename the heartbeat topic, if it is named like the event topics."""
    prefix, is_template, suffix = definition.kafka.topic.partition(TOPIC_PLACEHOLDER)
    topic, aliases = definition.heartbeat_table_topic, View(config).names("transforms")
    is_among_events = is_template and (
        topic.startswith(prefix) if prefix else suffix and topic.endswith(suffix)
    )
    if HEARTBEAT_ROUTER in aliases or not is_among_events:
        return {}

    return {
        "transforms": ",".join((*aliases, HEARTBEAT_ROUTER)),
        f"transforms.{HEARTBEAT_ROUTER}.type": REGEX_ROUTER,
        f"transforms.{HEARTBEAT_ROUTER}.regex": pattern(topic),
        f"transforms.{HEARTBEAT_ROUTER}.replacement": f"__outbox-heartbeat.{definition.pipeline}",
    }


def _bypassing_router(view: View, topics: Sequence[str]) -> dict[str, str]:
    """Return the properties of a predicate that makes records for these topics bypass the router."""
    excluded = "|".join(f"{pattern(topic)}$" for topic in topics)
    return {
        "predicates": ",".join((*view.names("predicates"), _PREDICATE)),
        f"predicates.{_PREDICATE}.type": TOPIC_MATCHES,
        f"predicates.{_PREDICATE}.pattern": f"(?!{excluded}).*",
        f"transforms.{view.routers[0]}.predicate": _PREDICATE,
    }


def _other_tables(survey: Survey, definition: Definition) -> Iterator[Correction]:
    """Yield a correction that adds a predicate, so that the router does not fail on rows of other tables.

    No correction is made if the connector tolerates errors, because it already drops those rows. The
    predicate covers the signal table and the tables in an include list. Without such a list, the other tables
    may have been captured by accident, so the correction does not make the connector publish them.
    """
    view = survey.connector.view
    if survey.connector.option("predicate") or view.get("errors.tolerance").lower() == "all":
        return

    listed = survey.unroutable if view.get("table.include.list") else ()
    # Debezium captures its signal table even if the table is not listed.
    tables = sorted({*map(str, listed), *view.names("signal.data.collection")})
    if not tables or view.get("topic.naming.strategy"):
        return

    naming = replace(table_topics(view.config), routes=())
    topics = [topic for topic in map(naming.topic_of, tables) if topic]
    problem = Problem(
        f"EventRouter has no predicate, so a row of {some_of(tables)} fails the task",
        explanation=(
            f"after this change, such rows go to {some_of(topics)}, which must exist or be created on demand",
        ),
    )
    if not why_no_heartbeat_table(survey, definition):  # a transformation takes only one predicate
        topics.append(definition.heartbeat_table_topic)
    yield Correction("no_predicate", problem, _bypassing_router(view, topics))


def _heartbeat_table(survey: Survey, definition: Definition) -> Iterator[Correction]:
    config = corrected(survey.connector.config, [*_own_tables(survey), *_other_tables(survey, definition)])
    if why_no_heartbeat_table(survey, definition):
        return
    properties, moving = _capturing_heartbeats(config, definition), _moving_heartbeats(config, definition)
    if not properties:
        if moving:
            problem = Problem(
                f"subscribers to a pattern of the event topics also get {definition.heartbeat_topic}"
            )
            yield Correction("heartbeats_among_events", problem, moving)
        return

    properties |= moving
    if has_own_heartbeat(survey):
        problem = Problem(
            "delivery cannot be verified", explanation=("after this change, a canary event verifies it",)
        )
        yield Correction("no_canary", problem, properties)
        return
    problem = Problem(
        "the slot does not advance while the outbox is idle, so WAL grows until the slot is lost or the "
        "disk is full",
        explanation=(f"after this change, {outboxctl('watch')} sends heartbeats that advance the slot",),
    )
    yield Correction("no_heartbeat", problem, properties)


def _foreign_messages(survey: Survey, definition: Definition) -> Iterator[Correction]:
    config = survey.connector.config
    filtered = config.get("message.prefix.include.list") or config.get(EXCLUDED)
    supported = survey.debezium is not None and survey.debezium >= PROVISIONING.debezium
    # An empty list of used topics proves nothing, because Connect's topic tracking may be off, or may have
    # been reset.
    unused = survey.used_topics and f"{definition.connect.topic_prefix}.message" not in survey.used_topics
    if supported and unused and not filtered:
        problem = Problem(
            "any role can write a logical message that blocks the connector",
            explanation=("the slot may then be lost",),
        )
        yield Correction("foreign_messages", problem, {EXCLUDED: profile.ALL_PREFIXES})


def refuse_own_tables(survey: Survey, definition: Definition) -> None:
    """Raise Refused if the connector's current configuration would fail on rows from outboxctl's tables.

    External connectors need this check, because `apply` cannot update their configuration.
    """
    config = survey.connector.config
    captures_heartbeats = has_heartbeat_table(definition) and passes_filters(
        config, str(definition.heartbeat_table)
    )
    fails_on_heartbeats = captures_heartbeats and why_no_heartbeat(definition, config, topic_exists=True)
    if fails_on_heartbeats or any(_own_tables(survey)):
        tables = ",".join(pattern(str(table)) for table in survey.captured)
        raise Refused(
            f"would capture the tables that {outboxctl('apply')} creates next to {survey.table_name}, and "
            "fail",
            where=f"connector {survey.connector.name}",
            remedy=f"set table.include.list={tables} and remove table.exclude.list, both in the connector's "
            "service and in the file. Then run adopt again",
        )


def _own_tables(survey: Survey) -> Iterator[Correction]:
    """Yield a correction to the connector's table filter if it would match outboxctl's own tables.

    outboxctl creates helper tables next to the outbox, such as `<outbox>_gap`. The connector would fail on
    their rows.
    """
    view, publication = survey.connector.view, survey.publication
    fixed = publication is not None and not publication.all_tables and not publication.schemas
    if fixed and view.get("publication.autocreate.mode") != "filtered":
        return
    suffixes = [suffix for suffix in SUFFIXES if suffix not in ("default", "heartbeat")]
    if not any(passes_filters(view.config, f"{survey.table_name}_{suffix}") for suffix in suffixes):
        return
    own = f"{pattern(str(survey.table_name))}_({'|'.join(suffixes)})"
    if "table.include.list" in survey.connector.stored:  # Debezium accepts only one of the two lists
        key, entries = (
            "table.include.list",
            [f"(?!{own}$)({one})" for one in view.names("table.include.list")],
        )
    else:
        key, entries = "table.exclude.list", [*view.names("table.exclude.list"), own]
    problem = Problem(
        f"the connector would capture outboxctl's tables, such as {survey.table_name}_gap, and fail"
    )
    yield Correction("table_include_list", problem, {key: ",".join(entries)})
