"""Check individual connector properties against their required values and limits.

The severities here are not final: `check` lowers findings of the kind DIFFERS to OK, and `finding_kinds`
assigns that kind to several codes. A `${provider:...}` reference is treated as unset here. `check` later
drops the findings that list such a property in `assumes`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Final
from urllib.parse import urlsplit

from outbox_connectors.checks import renamed_rules
from outbox_connectors.checks.codes import Trait, row_of
from outbox_connectors.checks.finding_kinds import MEASURED, C, W, mistake
from outbox_connectors.connector import ignored_properties
from outbox_connectors.connector.config_view import FOLLOW_THE_SLOT, View, is_plain_name
from outbox_connectors.connector.ignored_properties import WhyIgnored
from outbox_connectors.connector.record_format import DEBEZIUM_POSTGRES, STRING_CONVERTER
from outbox_connectors.connector.versions import MODES_WITHOUT_SNAPSHOT, mode_without_snapshot, topic_prefix
from outbox_connectors.definition import Connect
from outbox_connectors.errors import nearest
from outbox_connectors.findings import Finding, FindingKind, Severity
from outbox_connectors.record import DEFAULT_TOPIC_LIMIT_BYTES
from outbox_connectors.shared.local_host import is_local
from outbox_connectors.shared.text.masking import is_literal_secret
from outbox_connectors.shared.text.shell import outboxctl


@dataclass(frozen=True, slots=True)
class Expectation:
    """A rule that lists the acceptable values (`good`) of one connector property.

    `default` is the value that Debezium uses if the property is not set.
    """

    code: str
    key: str
    good: tuple[str, ...]
    default: str
    severity: Severity
    cause: str
    source: str = MEASURED
    advice: str = ""  # appended to the remedy "set KEY=VALUE"
    reason: str = ""
    explanation: tuple[str, ...] = ()


_MAY_HAVE_DROPPED: Final = (
    ". Before you do, check {} for dropped rows. If there are none, the change has no effect. Otherwise, "
    "correct the cause and send the rows again, because such a row will then stop the connector"
)
EXPECTATIONS: Final = (
    Expectation(
        "connector_class", "connector.class", (DEBEZIUM_POSTGRES, "PostgresConnector", "Postgres"), "", C,
        "is not Debezium's PostgreSQL connector",
    ),
    Expectation("tasks_max", "tasks.max", ("1",), "1", W, "has no effect: a slot has one reader"),
    Expectation(
        "plugin_name", "plugin.name", ("pgoutput",), "decoderbufs", C,
        "selects an output plug-in that is not part of PostgreSQL",
    ),
    Expectation(
        "slot_drop_on_stop", "slot.drop.on.stop", ("false",), "false", C,
        "drops the slot at every rebalance, update and restart",
        explanation=("rows written before it is recreated are lost",),
    ),
    Expectation(
        "publication_autocreate", "publication.autocreate.mode", ("disabled",), "all_tables", W,
        "lets Debezium manage the publication",
        reason="all_tables breaks UPDATE on tables without a key, and filtered removes tables that were "
        "added by hand",
    ),
    Expectation(
        "lsn_flush_mode", "lsn.flush.mode", ("connector", "connector_and_driver"), "connector", C,
        "keeps the connector from advancing the slot",
    ),
    Expectation(
        "flush_lsn_source", "flush.lsn.source", ("true",), "true", C,
        "is the old name of lsn.flush.mode=manual: the slot never advances",
    ),
    Expectation(
        "lsn_flush_timeout", "lsn.flush.timeout.action", ("fail",), "fail", W,
        "lets the connector keep running when it cannot advance the slot",
    ),
    Expectation(
        "transaction_metadata", "provide.transaction.metadata", ("false",), "false", C,
        "stores unsafe offsets: rows of interleaved transactions are lost at a restart",
        "Debezium dbz#76",
    ),
    Expectation(
        "errors_tolerance", "errors.tolerance", ("none",), "none", W,
        "drops rows that cannot be routed, converted or produced, while the connector stays RUNNING",
        advice=_MAY_HAVE_DROPPED.format("the task's metric total-record-errors"),
    ),
    Expectation(
        "event_failures", "event.processing.failure.handling.mode", ("fail",), "fail", W,
        "drops events that cannot be processed",
        "Debezium documentation",
        advice=_MAY_HAVE_DROPPED.format("the connector's metric NumberOfErroneousEvents"),
    ),
    Expectation(
        "conversion_failures", "event.converting.failure.handling.mode", ("fail",), "warn", W,
        "turns a value that cannot be converted into NULL",
        reason="a payload becomes a tombstone",
    ),
    Expectation(
        "logged_payloads", "errors.log.include.messages", ("false",), "false", W,
        "writes payloads into the worker's log",
        "Kafka Connect documentation",
    ),
    Expectation(
        "guardrail", "guardrail.collections.limit.action", ("fail",), "warn", W,
        "lets an incorrect include list publish tables other than the outbox",
    ),
    Expectation(
        "extended_headers", "extended.headers.enabled", ("false",), "true", W,
        "adds four Debezium headers before the headers of this project's record format",
    ),
    Expectation(
        "tombstones_on_delete", "tombstones.on.delete", ("false",), "true", W,
        "produces a record for every pruned row, if deletes are published",
    ),
    Expectation(
        "producer_acks", "producer.override.acks", ("all", "-1"), "all", W,
        "confirms the slot before Kafka has stored the record safely",
        "Kafka documentation",
    ),
    Expectation(
        "key_converter", "key.converter", (STRING_CONVERTER,), "", C,
        "encodes the key differently, which changes its partition",
        reason="events can be reordered if a topic holds keys in both formats",
    ),
    Expectation(
        "header_converter", "header.converter",
        ("org.apache.kafka.connect.storage.SimpleHeaderConverter",),
        "org.apache.kafka.connect.storage.SimpleHeaderConverter", C,
        "writes headers in a format that differs from this project's",
    ),
)  # fmt: skip


def _expectations(view: View) -> Iterator[Finding]:
    """Report each property in EXPECTATIONS whose value is not one of the acceptable ones.

    If a property is not set, its default is checked. Obsolete values are reported by `renamed_rules`.
    """
    for wanted in EXPECTATIONS:
        value = view.get(wanted.key) or wanted.default
        if value.lower() in {good.lower() for good in wanted.good}:
            continue
        if Trait.STREAMING in row_of(wanted.code).traits and not view.streams:
            continue

        unset = f"{wanted.key} is not set, and its default ({value})" if value else f"{wanted.key} (not set)"
        shown = f"{wanted.key}={value}" if view.get(wanted.key) else unset
        remedy = f"set {wanted.key}={wanted.good[0]}{wanted.advice}"
        if (wanted.key, value.lower()) not in renamed_rules.VALUES:
            cause = f"{shown} {wanted.cause}"
            yield mistake(
                wanted.code,
                wanted.severity,
                cause,
                remedy,
                wanted.source,
                assumes=(wanted.key,),
                reason=wanted.reason,
                explanation=wanted.explanation,
            )


def _identity(view: View) -> Iterator[Finding]:
    """Report a missing topic prefix, slot name or publication name, and an invalid slot name."""
    for code, key, default in (
        ("topic_prefix", "topic.prefix", ""),
        ("slot_name", "slot.name", "debezium"),
        ("publication_name", "publication.name", "dbz_publication"),
    ):
        renamed = key == "topic.prefix" and "database.server.name" in view.config
        if not view.get(key) and not renamed:
            severity = W if default else C
            cause = f"{key} is absent"
            if default:
                cause += f", so it defaults to {default}, which other connectors may use too"
            name = re.sub(
                r"[^a-z0-9_]", "_", (topic_prefix(view.config) or view.get("database.dbname")).lower()
            )
            yield mistake(code, severity, cause, f"set {key}={name or 'NAME'}", assumes=(key,))

    slot = view.get("slot.name")
    if slot and not re.fullmatch(r"[a-z0-9_]{1,63}", slot):
        cause = f"slot.name={slot} is not a valid slot name"
        yield mistake(
            "slot_name", C, cause, "use lower-case letters, digits and '_'", "PostgreSQL", any_format=True
        )


def _failover(view: View) -> Iterator[Finding]:
    if view.true("slot.failover") and view.postgres_major is not None and view.postgres_major < 17:
        cause = f"slot.failover=true has no effect on PostgreSQL {view.postgres_major}"
        yield mistake("slot_failover", W, cause, "remove it, or use PostgreSQL 17 or later")


def _include_list(view: View) -> Iterator[Finding]:
    names = view.names("table.include.list")
    # A connector that excludes all tables takes its events from logical messages.
    if not names and ".*" not in view.names("table.exclude.list"):
        cause = "table.include.list is absent: every published table is captured unless it is excluded"
        remedy = "list the outbox table, for example table.include.list=public.outbox"
        yield mistake("table_include_list", W, cause, remedy, assumes=("table.include.list",))

    for name in names:
        if "." not in name and is_plain_name(name):
            cause = (
                f"table.include.list has {name} without a schema: no row is captured, and no error is "
                "reported"
            )
            remedy = f"qualify it with its schema, as in public.{name}"
            yield mistake(
                "table_include_list", C, cause, remedy, kind=FindingKind.LOSES_EVENTS, any_format=True
            )
        elif re.search(r"(?<![\\\])])\.(?![*+?])", name):
            cause = f"table.include.list has {name}: an unescaped dot matches any character"
            yield mistake("table_regex", W, cause, "use schema\\.table", "Debezium documentation")


def _skipped_operations(view: View) -> Iterator[Finding]:
    if "c" in view.names("skipped.operations"):
        cause = "skipped.operations contains c: the connector skips inserts, and therefore every event"
        yield mistake("skipped_inserts", C, cause, "set skipped.operations=u,d,t", "Debezium documentation")


def _snapshot(view: View) -> Iterator[Finding]:
    mode = view.get("snapshot.mode") or "initial"
    kinds = FindingKind
    causes = {
        "initial": (W, kinds.DIFFERS, "sends every row of the outbox again if the stored offset is missing"),
        "always": (W, kinds.SLOW, "sends every row of the outbox again at every start"),
        "when_needed": (
            W,
            kinds.LOSES_EVENTS,
            "replaces a lost slot without an error: undelivered rows that were already pruned are lost",
        ),
        "initial_only": (C, kinds.STOPS, "stops after the snapshot, and the task stays RUNNING"),
    }
    if mode in causes:
        severity, kind, cause = causes[mode]
        remedy = f"set snapshot.mode={mode_without_snapshot(view.debezium)}"
        cause = f"snapshot.mode={mode} {cause}"
        yield mistake("snapshot_mode", severity, cause, remedy, kind=kind, assumes=("snapshot.mode",))

    if mode not in MODES_WITHOUT_SNAPSHOT and view.number("snapshot.max.threads", 1) > 1:
        cause = "snapshot.max.threads above 1 breaks the order of the rows"
        yield mistake("snapshot_threads", W, cause, "remove it", "Debezium documentation")


def _offset_strategy(view: View) -> Iterator[Finding]:
    key = "offset.mismatch.strategy"
    strategy = view.get(key) or "no_validation"
    known = ("no_validation", "trust_offset", *FOLLOW_THE_SLOT)
    remedy = "set offset.mismatch.strategy=no_validation"

    if strategy.lower() not in known:
        cause = (
            f"offset.mismatch.strategy={strategy} is not a known value, so Debezium silently uses "
            "no_validation"
        )
        remedy = nearest(strategy, known)
        yield mistake("offset_mismatch_strategy", W, cause, remedy, kind=FindingKind.STOPS, assumes=(key,))
    elif strategy.lower() == "trust_offset":
        cause = "offset.mismatch.strategy=trust_offset discards unread rows after a restore"
        yield mistake("offset_mismatch_strategy", W, cause, remedy, assumes=(key,))
    elif strategy.lower() != "no_validation":
        cause = f"offset.mismatch.strategy={strategy} recreates a lost slot without an error"
        yield mistake("offset_mismatch_strategy", W, cause, remedy, assumes=(key,))


def _flush_by_driver(view: View) -> Iterator[Finding]:
    """Warn if the driver may move the slot past the stored offset, and a restart would then fail."""
    keys = ("lsn.flush.mode", "offset.mismatch.strategy")
    mode, strategy = (view.get(key).lower() for key in keys)
    if view.streams and mode == "connector_and_driver" and strategy not in FOLLOW_THE_SLOT:
        cause = (
            "lsn.flush.mode=connector_and_driver lets the slot get ahead of the stored offset while the "
            "captured tables are idle"
        )
        explanation = ("If that happens, the next restart fails",)
        remedy = (
            f"run {outboxctl('connectors offsets show')}. If the offset is not behind the slot, set "
            "lsn.flush.mode=connector. Otherwise, first wait until the connector has delivered another change"
        )
        yield mistake(
            "lsn_flush_mode", W, cause, remedy, assumes=keys, any_format=True, explanation=explanation
        )


def _limits(view: View) -> Iterator[Finding]:
    key = "slot.retry.delay.ms"
    if (delay := view.number(key, 10_000)) > 2000:
        cause = f"{key} is {delay}, which is more than the recommended 2000"
        reason = (
            "if the previous connection still holds the slot at a restart, the connector waits this long "
            "before it tries again"
        )
        remedy = f"set {key}=2000"
        kind = _slow(delay, 10_000)
        yield mistake("slot_retry_delay", W, cause, remedy, kind=kind, assumes=(key,), reason=reason)

    key = "errors.max.retries"
    if view.number(key, -1) < 0:
        cause = f"{key} is unlimited: a task that always fails stays RUNNING"
        yield mistake("unlimited_retries", W, cause, f"set {key}=30", assumes=(key,))

    key = "poll.interval.ms"
    if (interval := view.number(key, 500)) > 50:
        cause = f"{key} is above 50 (the default is 500), which delays events"
        remedy = f"set {key}=10"
        kind = _slow(interval, 500)
        yield mistake("poll_interval", W, cause, remedy, kind=kind, assumes=(key,))

    key = "max.queue.size.in.bytes"
    if view.number(key, 0) <= 0:
        cause = f"{key} is unlimited: large payloads fill the worker's memory"
        remedy = f"set {key}=67108864"
        yield mistake("queue_bytes", W, cause, remedy, "Debezium documentation", assumes=(key,))

    queue = "max.queue.size"
    batch = "max.batch.size"
    if view.number(queue, 8192) <= view.number(batch, 2048):
        cause = f"{queue} must be above {batch}"
        yield mistake(
            "queue_size", C, cause, f"set {queue}={4 * view.number(batch, 2048)}", assumes=(queue, batch)
        )

    key = "guardrail.collections.max"
    if view.number(key, 0) <= 0:
        cause = f"{key} is off: an incorrect include list would publish tables other than the outbox"
        yield mistake("guardrail", W, cause, f"set {key}=2", assumes=(key,))

    if view.number("status.update.interval.ms", 10_000) >= 60_000:
        cause = "status.update.interval.ms is not below PostgreSQL's wal_sender_timeout (60 s by default)"
        yield mistake("status_interval", W, cause, "set it to 10000", "Debezium documentation")


def _slow(value: int, default: int) -> FindingKind:
    return FindingKind.SLOW if value > default else FindingKind.DIFFERS


def _record_limits(view: View) -> Iterator[Finding]:
    """Report size limits below the largest valid event, and a limit on how long the producer blocks."""
    if view.number("producer.override.max.request.size", 1_048_576) < 1_048_576:
        cause = (
            "producer.override.max.request.size is too small for the largest event that the outbox accepts"
        )
        yield mistake("request_limit", C, cause, "remove it")

    for key in view.config:
        topic_limit = key.startswith("topic.creation.") and key.endswith(".max.message.bytes")
        if topic_limit and view.number(key, DEFAULT_TOPIC_LIMIT_BYTES) < DEFAULT_TOPIC_LIMIT_BYTES:
            cause = (
                f"{key} is too small for the largest event that the outbox accepts: one large row stops the "
                "connector"
            )
            yield mistake("topic_limit", C, cause, "remove it")

    if view.get("producer.override.max.block.ms"):
        cause = "producer.override.max.block.ms makes a broker outage fail the task"
        yield mistake("max_block", W, cause, "remove it")


def _topic_creation(view: View) -> Iterator[Finding]:
    keys = ("topic.creation.default.partitions", "topic.creation.default.replication.factor")
    absent = [key for key in keys if not view.get(key)]
    if len(absent) == 2:
        cause = "topic.creation.default.* is absent: one row of a new aggregate type can stop the connector"
        yield mistake("topic_creation", W, cause, f"set {keys[0]}=-1 and {keys[1]}=-1")
    elif absent:
        cause = f"{absent[0]} is absent, which makes the connector fail"
        yield mistake("topic_creation", C, cause, f"set {absent[0]}=-1", any_format=True)


def literal_secrets(view: View) -> Iterator[Finding]:
    """Yield a warning for each plaintext secret. This check applies to connectors of any class."""
    for key, value in view.config.items():
        if is_literal_secret(key, value):
            cause = f"{key} holds a plaintext secret that is readable through Connect's REST API"
            remedy = (
                f"use {key}=${{env:VARIABLE}} or ${{file:/path:key}}, with that provider in the worker's "
                "config.providers"
            )
            yield mistake("literal_secret", W, cause, remedy)


def _tls(view: View) -> Iterator[Finding]:
    host = view.get("database.hostname")
    mode = view.get("database.sslmode") or "prefer"
    return sslmode_findings(host, mode, prefix="database.")


def _overridden_streams(view: View) -> Iterator[Finding]:
    """Report options that change what the router receives in ways that these checks cannot judge."""
    for key, cause in (
        (
            "slot.stream.params",
            "overrides the options that Debezium passes to pgoutput, and is not validated",
        ),
        ("converters", "changes values before the router sees them"),
        ("column.include.list", "can remove a column that the router needs"),
        ("column.exclude.list", "can remove a column that the router needs"),
    ):
        if view.get(key):
            yield mistake("unchecked_option", W, f"{key} {cause}", "remove it", "Debezium documentation")


def _misspelt(view: View) -> Iterator[Finding]:
    """Report an invalid `read.only` value, and properties without effect that no other rule reports."""
    if (value := view.get("read.only")).lower() not in ("", "true", "false"):
        cause = f"read.only={value} is neither true nor false"
        explanation = ("Connect's validation does not report this",)
        yield mistake("misspelt_value", W, cause, "set read.only=false", explanation=explanation)

    for ignored in ignored_properties.find(view):
        if ignored.why in _IGNORED:
            cause, advice = (text.format(ignored.instead) for text in _IGNORED[ignored.why])
            finding = mistake("misspelt_option", W, f"{ignored.key} {cause}", advice, assumes=(ignored.key,))
            if ignored.why is not WhyIgnored.MISSPELT:  # these are left over, and stop nothing
                kind = FindingKind.DIFFERS if ignored.why is WhyIgnored.OF_OTHERS else None
                finding = replace(finding, kind=kind, is_precaution=True)
            yield finding


_IGNORED: Final = {
    WhyIgnored.MISSPELT: ("is not an option, so it is ignored", "did you mean {}?"),
    WhyIgnored.WITHOUT_PREFIX: (
        "lacks the router's prefix, so it is ignored",
        "remove it. Renaming it to {} may change the records",
    ),
    WhyIgnored.WITHOUT_CONVERTER: (
        "is ignored, because {} is not set",
        "remove it. Setting {} may change the records",
    ),
    WhyIgnored.OF_OTHERS: ("is not an option of this connector, so it is ignored", "remove it"),
}


def _reordering(view: View) -> Iterator[Finding]:
    """Report several requests in flight without idempotence. By default, Connect sends one at a time."""
    idempotence, in_flight = "producer.override.enable.idempotence", "max.in.flight.requests.per.connection"
    if view.number(f"producer.override.{in_flight}", 1) > 1 and not view.true(idempotence):
        cause = (
            f"producer.override.{in_flight} is above 1 without idempotence, so a retried request can arrive "
            "after a later one, and events can be reordered"
        )
        advice = f"set {idempotence}=true"
        yield mistake("producer_idempotence", W, cause, advice, "Kafka documentation", assumes=(idempotence,))


def _all_tables(view: View) -> Iterator[Finding]:
    """Warn about Debezium's default publication mode. EXPECTATIONS has a stricter rule for outboxes."""
    may_use_publication = view.get("plugin.name") == "pgoutput" or "plugin.name" in view.references
    if (
        view.streams
        and may_use_publication
        and view.autocreate_mode == "all_tables"
        and not view.is_for_outbox
    ):
        cause = (
            "with the default publication.autocreate.mode=all_tables, Debezium creates a publication FOR ALL "
            "TABLES"
        )
        reason = "UPDATE and DELETE fail on every table without a key, including future tables"
        remedy = (
            "give every table a primary key. To avoid this risk, create a publication for only the "
            "connector's tables before its first start, and set the mode to disabled"
        )
        yield mistake("all_tables", W, cause, remedy, any_format=True, reason=reason)


RULES: Final = (
    _expectations,
    _identity,
    _failover,
    _include_list,
    _skipped_operations,
    _snapshot,
    _offset_strategy,
    _flush_by_driver,
    _limits,
    _record_limits,
    _topic_creation,
    literal_secrets,
    _tls,
    _overridden_streams,
    _misspelt,
    _reordering,
    _all_tables,
)


def sslmode_findings(host: str, mode: str, *, prefix: str) -> Iterator[Finding]:
    """Yield a warning if a remote database is accessed with an sslmode weaker than verify-full.

    A host name without a dot is assumed to be a container on the same machine, and gets no warning.
    """
    if mode.lower() != "verify-full" and ("." in host or ":" in host) and not is_local(host):
        cause = (
            f"with {prefix}sslmode={mode}, the password is sent to {host} without verifying that server's "
            "identity"
        )
        remedy = f"change it to verify-full, and set {prefix}sslrootcert"
        source = "libpq documentation"
        key = f"{prefix}sslmode"
        yield mistake("no_tls", W, cause, remedy, source, assumes=(key,))


def plain_http_findings(connect: Connect) -> Iterator[Finding]:
    """Warn if a password or token is sent to a remote Kafka Connect host over unencrypted HTTP."""
    url = urlsplit(connect.url)
    secret = connect.auth.secret_kind
    if secret and url.scheme == "http" and not is_local(url.hostname or ""):
        cause = f"the {secret} of connect.auth is sent to {url.hostname} without encryption"
        remedy = "enable an HTTPS listener on the worker, and set connect.url to its https:// address"
        yield mistake("plain_http_login", W, cause, remedy, "RFC 7617, RFC 6750")
