"""What users rely on: names in their code, scripts, alerts and dashboards.

Each list is written out here on purpose. Exit codes, Python names, tables and topics are stable: if their
test fails, restore the name. The others are provisional, so a change needs only a line in the changelog.
See docs/project/compatibility.md.
"""

from __future__ import annotations

import ast
import re
from dataclasses import replace
from datetime import date
from pathlib import Path

from confluent_kafka import Message

import outbox_consumers
from outbox_connectors.definition_file import loading
from outbox_connectors.definition_file.key_reference import all_keys
from outbox_connectors.errors import ExitCode
from outbox_connectors.findings import Finding, Severity
from outbox_consumers.durable.job_application import MonitoredWorker
from outbox_consumers.durable.jobs import WorkCounters
from outbox_consumers.inbox import job_tables, schema
from outbox_consumers.processes.counters import ConsumerCounters
from outbox_consumers.processes.health import MonitoredConsumer, ProcessState
from outbox_pipeline import outbox
from outbox_pipeline.auditing.audit import AuditReport
from outbox_pipeline.servers.plan import ObjectPlan, Plan, State
from outbox_pipeline.servers.state.relay_names import relay_names
from outbox_pipeline.watch.assessment import Assessment, WatchCounts, verdict_of
from outbox_pipeline.watch.estimates.facts import facts_of
from outbox_pipeline.watch.output import document
from outbox_pipeline.watch.output.metrics import exposition
from outbox_pipeline.watch.rules import declared
from outbox_pipeline.watch.sources.sample import DiskSample, Sample
from outbox_pipeline.watch.thresholds import Thresholds
from support import served_metrics
from support.watch_samples import HEALTHY, MIB, down, history_of, later, relayed

ROOT = Path(__file__).parents[2]
DEFINITION = loading.load(ROOT / "connectors" / "outbox.yaml", {})

CONSUMER_NAMES = [
    "Attempt",
    "Consumer",
    "Count",
    "DeadJob",
    "DeadLetterLimit",
    "DurableInbox",
    "Event",
    "Failed",
    "FencedConsumer",
    "GroupInUse",
    "Health",
    "InboxUnusable",
    "IncompatiblePayload",
    "Job",
    "OutboxError",
    "Policies",
    "ReadOnlyDatabase",
    "RecordLayout",
    "Reject",
    "RenamedConsumer",
    "Result",
    "RetryStrategy",
    "Secret",
    "Skip",
    "Stopped",
    "Timeouts",
    "Unreachable",
    "UnreadablePayload",
    "UsageError",
    "WorkerHealth",
    "claim",
    "claim_async",
    "inbox_script",
]
OUTBOX_NAMES = [
    "EventError",
    "JsonText",
    "OutboxEvent",
    "OutboxTable",
    "UsageError",
    "add",
    "add_async",
    "add_many",
    "add_many_async",
    "event",
    "new_id",
    "statement",
]
EXIT_CODES = {
    "OK": 0,
    "FAILED": 1,
    "USAGE": 2,
    "DIFFERENT": 3,
    "WARNING": 4,
    "CRITICAL": 5,
    "UNREACHABLE": 6,
    "REFUSED": 7,
}
VERDICT_KEYS = {
    "catalog_xmin_old",
    "catching_up",
    "snapshot_running",
    "configuration_drift",
    "connect_unreachable",
    "connector_stopped",
    "connector_down",
    "connector_flapping",
    "connector_frozen",
    "database_problem",
    "decode_loop",
    "events_missing",
    "events_unknown",
    "events_unroutable",
    "exchange_unwritable",
    "failover_not_ready",
    "group_dead_letters",
    "group_lagging",
    "group_stopped",
    "healthy",
    "heartbeat_missing",
    "history_diverged",
    "idle",
    "kafka_unreachable",
    "maintenance_overdue",
    "recovery_running",
    "offset_behind_slot",
    "offset_unreadable",
    "outbox_not_vacuumable",
    "pinned_by_transaction",
    "postgres_unreachable",
    "publication_missing",
    "rabbitmq_blocked",
    "rabbitmq_unreachable",
    "reconciliation_stale",
    "records_expired",
    "relay_behind",
    "relay_dead_letters",
    "relay_not_running",
    "relay_stripe_unowned",
    "slot_unreserved",
    "kafka_not_acking",
    "slot_foreign",
    "slot_lost",
    "slot_missing",
    "slot_taken",
    "slots_nearly_full",
    "switch_unfinished",
    "other_database",
    "shards_differ",
    "table_missing",
    "table_not_published",
    "task_failed",
    "time_running_out",
    "transaction_hanging",
    "two_publishers",
    "unexplained_wal",
    "wal_kept_by_other_slot",
    "unverified",
    "verifying",
    "wal_unbounded",
}
WATCH_METRICS = {
    "outbox_commit_to_kafka_seconds",
    "outbox_connector_running",
    "outbox_dead_rows",
    "outbox_events_compared_until_timestamp_seconds",
    "outbox_events_delivered",
    "outbox_events_in_flight",
    "outbox_events_missing",
    "outbox_events_unknown",
    "outbox_finding",
    "outbox_group_dead_letters",
    "outbox_group_incompatible_events",
    "outbox_group_lag_records",
    "outbox_group_lag_seconds",
    "outbox_group_members",
    "outbox_group_waiting_position",
    "outbox_last_sample_timestamp_seconds",
    "outbox_oldest_event_seconds",
    "outbox_relay_dead_letter_rows",
    "outbox_relay_publishes",
    "outbox_relay_stripes",
    "outbox_relay_unowned_stripes",
    "outbox_relay_waiting_position",
    "outbox_relay_workers",
    "outbox_reserve_seconds",
    "outbox_rows_inserted_total",
    "outbox_severity",
    "outbox_slot_active",
    "outbox_slot_cap_bytes",
    "outbox_slot_catalog_xmin_age",
    "outbox_slot_retained_bytes",
    "outbox_slot_safe_wal_bytes",
    "outbox_slot_stalled_seconds",
    "outbox_slot_unconfirmed_bytes",
    "outbox_slot_waiting_position",
    "outbox_source_up",
    "outbox_table_bytes",
    "outbox_time_left_seconds",
    "outbox_topic_records_total",
    "outbox_verdict",
    "outbox_watch_refused_restarts_total",
    "outbox_watch_restarts_total",
    "outbox_wal_directory_bytes",
    "outbox_wal_written_bytes_total",
    "outbox_watch_failed_heartbeats_total",
    "outbox_watch_maintenance_failures_in_a_row",
    "outbox_watch_maintenance_failures_total",
    "outbox_watch_last_maintenance_timestamp_seconds",
    "outbox_watch_sample_duration_seconds",
    "outbox_watch_samples_total",
    "outbox_watch_heartbeats_total",
}
CONSUMER_METRICS = {
    "outbox_consumer_batches_total",
    "outbox_consumer_commit_errors_total",
    "outbox_consumer_events_total",
    "outbox_consumer_event_to_effect_seconds_bucket",
    "outbox_consumer_event_to_effect_seconds_count",
    "outbox_consumer_event_to_effect_seconds_sum",
    "outbox_consumer_event_to_kafka_seconds_bucket",
    "outbox_consumer_event_to_kafka_seconds_count",
    "outbox_consumer_event_to_kafka_seconds_sum",
    "outbox_consumer_evictions_total",
    "outbox_consumer_expired_total",
    "outbox_consumer_falling_ids_total",
    "outbox_consumer_fenced_total",
    "outbox_consumer_healthy",
    "outbox_consumer_dead_letters",
    "outbox_consumer_incompatible_events",
    "outbox_consumer_unknown_types",
    "outbox_consumer_held_records",
    "outbox_consumer_lag",
    "outbox_consumer_oldest_parked_seconds",
    "outbox_consumer_parked_events",
    "outbox_consumer_revoked_total",
    "outbox_consumer_seconds_since_poll",
    "outbox_consumer_isolated_events_total",
    "outbox_consumer_skipped_events_total",
    "outbox_consumer_stalled_seconds",
    "outbox_consumer_stalls_total",
    "outbox_consumer_without_id_total",
}
CONSUMER_OUTCOMES = {
    "dead_letters",
    "duplicates",
    "failures",
    "parked",
    "processed",
    "rejected",
    "skipped",
    "stale",
    "transient",
    "unparked",
    "untyped",
}
DURABLE_METRICS = {
    "outbox_durable_dead_jobs",
    "outbox_durable_incompatible_jobs",
    "outbox_durable_jobs_total",
    "outbox_durable_worker_healthy",
    "outbox_durable_worker_lease_seconds_left",
    "outbox_durable_worker_seconds_at_work",
    "outbox_durable_worker_stalled_seconds",
}
DURABLE_OUTCOMES = {
    "dead",
    "done",
    "failed",
    "fenced",
    "given_back",
    "rescued",
    "taken",
    "timeouts",
    "transient",
    "unknown",
}
RELAY_METRICS = {
    "outbox_finding",
    "outbox_relay_batches_total",
    "outbox_relay_compared_until_timestamp_seconds",
    "outbox_relay_comparison_current",
    "outbox_relay_dead_letters_total",
    "outbox_relay_events_missing",
    "outbox_relay_events_unknown",
    "outbox_relay_healthy",
    "outbox_relay_maintenance_failures_total",
    "outbox_relay_oldest_waiting_seconds",
    "outbox_relay_other_databases",
    "outbox_relay_owned_stripes",
    "outbox_relay_pruning_failed",
    "outbox_relay_published_total",
    "outbox_relay_refused_total",
    "outbox_relay_seconds_since_loop",
    "outbox_relay_sent_again_total",
    "outbox_relay_taken_total",
    "outbox_relay_waiting_dead_letters",
    "outbox_relay_waiting_position",
    "outbox_relay_worker_processes",
}
PLAN_FIELDS = {"objects", "differences"}
PLANNED_OBJECT_FIELDS = {
    "changes",
    "kind",
    "name",
    "remedy",
    "state",
    "statement",
    "unreachable",
    "warnings",
    "why",
}
PLAN_STATES = {"present", "missing", "different", "blocked"}
STATUS_FIELDS = {
    "reconciliation",
    "at",
    "canary_seconds",
    "catch_up_seconds",
    "cause",
    "connector",
    "evidence",
    "findings",
    "groups",
    "next_step",
    "runbook",
    "notes",
    "outbox",
    "pipeline",
    "publisher",
    "rabbitmq",
    "relay",
    "server",
    "severity",
    "slot",
    "heartbeat",
    "topics",
    "unreachable",
    "verdict",
}
FINDING_FIELDS = {"code", "severity", "kind", "cause", "next_step", "source", "evidence"}
AUDIT_FIELDS = {
    "dead_letters",
    "delivered",
    "duplicated",
    "gaps",
    "hanging_transaction",
    "in_flight",
    "missing",
    "missing_count",
    "pruned",
    "reasons",
    "superseded",
    "unexpected",
    "unknown",
    "unknown_count",
    "waiting",
    "written",
    "written_off",
}
INBOX_TABLES = {
    "inbox",
    "inbox_attempt",
    "inbox_dead_letter",
    "inbox_default",
    "inbox_group",
    "inbox_job",
    "inbox_journal",
    "inbox_member",
    "inbox_p20260102",
    "inbox_position",
    "inbox_worker",
}
RELAY_TABLES = ["outbox_relay", "outbox_relay_batch", "outbox_dead_letter", "outbox_history"]
OTHER_OUTBOX_SUFFIXES = {"_dedup", "_default", "_replay", "_publisher"}


def series(name_and_labels: str) -> str:
    return name_and_labels.partition("{")[0]


def watched(sample: Sample = HEALTHY) -> Assessment:
    """A healthy pipeline seen for a minute, every source present."""
    sample = replace(sample, disk=DiskSample(10**12), canary_seconds=0.025)
    *past, present = (later(sample, second, wal=second * MIB) for second in range(0, 60, 10))
    facts = facts_of(history_of([*past, present]), present, Thresholds())
    return Assessment(facts, verdict_of(facts))


def monitored_consumer() -> MonitoredConsumer:
    state = ProcessState()
    state.lag["outbox.event.order", 0] = 1
    counters = ConsumerCounters()
    counters.skipped_types.note(Message(), b"Viewed", [b"Viewed"])
    return MonitoredConsumer("billing", counters, state, 1.0)


def monitored_worker() -> MonitoredWorker:
    return MonitoredWorker("billing", WorkCounters(), lambda: None)


def outcomes(shown: MonitoredConsumer | MonitoredWorker) -> set[str]:
    return {reading.labels["outcome"] for reading in shown.readings() if "outcome" in reading.labels}


def test_public_names_of_the_consumer_package_are_unchanged() -> None:
    assert sorted(outbox_consumers.__all__) == CONSUMER_NAMES
    assert [name for name in CONSUMER_NAMES if not hasattr(outbox_consumers, name)] == []


def test_public_names_of_the_outbox_module_are_unchanged() -> None:
    assert sorted(outbox.__all__) == OUTBOX_NAMES
    assert [name for name in OUTBOX_NAMES if not hasattr(outbox, name)] == []


def test_exit_code_names_and_values_are_unchanged() -> None:
    assert {code.name: int(code) for code in ExitCode} == EXIT_CODES


def test_diagnosis_codes_reported_by_status_are_unchanged() -> None:
    assert set(declared()) == VERDICT_KEYS


def test_keys_of_the_pipeline_definition_file_are_unchanged() -> None:
    """Every key is one more thing to learn. Add one only if a user has asked for it and a guide needs it."""
    pinned = Path(__file__).with_name("definition_keys.txt").read_text("utf-8").splitlines()
    assert sorted(path for path, _ in all_keys()) == pinned


def test_metric_names_of_the_watch_command_are_unchanged() -> None:
    text = "".join(
        exposition(answer, WatchCounts()).decode()
        for answer in (watched(), watched(relayed(HEALTHY)), watched(down()))
    )
    assert {series(line) for line in text.splitlines() if not line.startswith("#")} == WATCH_METRICS


def test_consumer_metric_names_are_unchanged() -> None:
    assert served_metrics.series_of("consumer") == CONSUMER_METRICS
    assert outcomes(monitored_consumer()) == CONSUMER_OUTCOMES


def test_durable_inbox_metric_names_are_unchanged() -> None:
    assert served_metrics.series_of("job_worker") == DURABLE_METRICS
    assert outcomes(monitored_worker()) == DURABLE_OUTCOMES


def test_relay_metric_names_are_unchanged() -> None:
    assert served_metrics.series_of("relay") == RELAY_METRICS


def test_json_fields_of_the_plan_command_are_unchanged() -> None:
    plan = Plan((ObjectPlan("table", "public.outbox", State.PRESENT),)).document()
    assert set(plan) == PLAN_FIELDS
    assert set(plan["objects"][0]) == PLANNED_OBJECT_FIELDS
    assert {state.value for state in State} == PLAN_STATES


def test_json_fields_of_the_status_command_are_unchanged() -> None:
    answer = watched()
    assert set(document.status(answer.facts, answer.verdict)) == STATUS_FIELDS


def test_json_fields_of_a_diagnostic_finding_are_unchanged() -> None:
    found = Finding("slot shop is lost", code="slot_lost", severity=Severity.CRITICAL).document()
    assert set(found) == FINDING_FIELDS
    assert found["next_step"] == {"advice": "", "commands": []}


def test_json_fields_of_the_audit_command_are_unchanged() -> None:
    assert set(AuditReport().document()) == AUDIT_FIELDS


def test_inbox_table_names_are_unchanged() -> None:
    steps = (*schema.steps("inbox", daily_from=date(2026, 1, 2)), *job_tables.steps("inbox"))
    tables = {step.name for step in steps if step.kind in ("table", "partition")}
    of_other_days = {name for name in tables if re.fullmatch(r"inbox_p\d{8}", name)} - {"inbox_p20260102"}
    assert tables - of_other_days == INBOX_TABLES


def test_names_of_the_auxiliary_outbox_tables_are_unchanged() -> None:
    names = relay_names(DEFINITION)
    assert [names.settings, names.batch, names.dead_letter, names.history] == RELAY_TABLES
    strings = {
        node.value
        for path in (ROOT / "pipeline" / "outbox_pipeline").rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text("utf-8")))
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    }
    assert OTHER_OUTBOX_SUFFIXES - strings == set()


def test_default_topic_names_are_unchanged() -> None:
    names = relay_names(DEFINITION)
    assert DEFINITION.kafka.topic_of("order") == "outbox.event.order"
    assert DEFINITION.heartbeat_topic == "shop.public.outbox_heartbeat"
    assert names.progress_topic == "shop.relay"
