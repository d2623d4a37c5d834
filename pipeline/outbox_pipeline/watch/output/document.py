"""Build the JSON status document.

Users' scripts read this format, so a field may only be renamed as docs/project/compatibility.md allows.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

from outbox_connectors.definition import DESTINATIONS, Kafka
from outbox_pipeline.servers.postgres import lsn
from outbox_pipeline.servers.postgres.catalog import Slot
from outbox_pipeline.watch.estimates.facts import Facts, retained_bytes, unconfirmed_bytes
from outbox_pipeline.watch.output import runbook
from outbox_pipeline.watch.rules.relay import oldest_event_seconds, relayed
from outbox_pipeline.watch.sources.sample import PostgresSample
from outbox_pipeline.watch.verdict import SecondsLeft, Verdict


def status(facts: Facts, verdict: Verdict) -> dict[str, Any]:
    """Build the status document: the verdict, followed by the state of each pipeline stage."""
    document: dict[str, Any] = {
        "pipeline": facts.names.pipeline,
        "at": facts.sample.at,
        "verdict": verdict.key,
        "severity": verdict.severity.value,
        "cause": verdict.one_line,
        "next_step": verdict.next_step.document(),
        "runbook": str(runbook.command(verdict.key)),
        "unreachable": [asdict(unreachable) for unreachable in verdict.unreachable],
        "findings": [finding.document() for finding in verdict.findings],
        "notes": list(verdict.notes),
        "catch_up_seconds": verdict.catch_up_seconds,
        "canary_seconds": facts.sample.canary_seconds,
        "outbox": _outbox(facts),
        "slot": _slot(facts),
        "connector": _connector(facts),
        "publisher": _publisher(facts),
        "relay": _relay(facts),
        **{name: _destination(facts, name) for name in DESTINATIONS if name != Kafka.name},
        "topics": _topics(facts),
        "groups": _groups(facts),
        "server": _server(facts),
        "heartbeat": _heartbeat(facts),
        "reconciliation": facts.sample.reconciliation.document() if facts.sample.reconciliation else None,
        "evidence": dict(verdict.evidence),
    }
    if verdict.shards:
        document["shards"] = [_shard(number, shard) for number, shard in enumerate(verdict.shards, 1)]
    return document


def _shard(number: int, verdict: Verdict) -> dict[str, Any]:
    return {
        "shard": number,
        "verdict": verdict.key,
        "severity": verdict.severity.value,
        "cause": verdict.one_line,
        "next_step": verdict.next_step.document(),
    }


def _heartbeat(facts: Facts) -> dict[str, Any]:
    return {
        "wanted": bool(facts.names.heartbeat_sender),
        "allowed": facts.sample.heartbeat_allowed,
        "why_not": facts.sample.why_no_heartbeat or "",
    }


def left(seconds: SecondsLeft | None) -> dict[str, Any] | None:
    """Convert a forecast of the time until slot invalidation or a full disk to a JSON object."""
    if seconds is None:
        return None
    return {
        "earliest": seconds.earliest,
        "expected": seconds.expected,
        "end": seconds.end.value,
        "history_seconds": seconds.history_seconds,
    }


def _outbox(facts: Facts) -> dict[str, Any] | None:
    outbox = facts.postgres.outbox if facts.postgres else None
    if outbox is None:
        return None

    publication = facts.postgres.publication if facts.postgres else None
    return {
        "table": facts.names.table,
        "inserted_total": outbox.inserted,
        "inserted_per_second": facts.insert_rate,
        "estimated_rows": outbox.estimated_rows,
        "dead_rows": outbox.dead,
        "bytes": outbox.bytes,
        "oldest_event_seconds": oldest_event_seconds(facts),
        "oldest_row_seconds": outbox.oldest_seconds,
        "published": publication.covers_table if publication else False,
    }


def _slot(facts: Facts) -> dict[str, Any] | None:
    slot = facts.slot
    if slot is None:
        return None
    return {
        "name": slot.name,
        "active": slot.active,
        "active_pid": slot.active_pid,
        "wal_status": slot.wal_status,
        "invalidation_reason": slot.invalidation_reason,
        "restart_lsn": lsn.shown(slot.restart_lsn),
        "confirmed_flush_lsn": lsn.shown(slot.confirmed_lsn),
        "retained_bytes": facts.retained,
        "unconfirmed_bytes": facts.unconfirmed,
        "safe_wal_size_bytes": None if facts.retained is None else slot.safe_wal_bytes,
        "flush_lag_seconds": facts.sender.flush_lag if facts.sender else None,
        "confirmed_bytes_per_second": facts.drain_rate,
        "stalled_seconds": facts.confirmed_still,
        "seconds_left": left(facts.left),
        "reserve": [left(reserve) for reserve in facts.reserve],
    }


def _connector(facts: Facts) -> dict[str, Any] | None:
    connect = facts.connect
    if connect is None:
        return None
    return {
        "name": facts.names.connector,
        "state": connect.state,
        "worker": connect.worker,
        "tasks": [asdict(task) for task in connect.tasks],
        "offset_lsn": lsn.shown(connect.offset_lsn),
        "offset_type": connect.offset_type,
        "made_by_apply": facts.sample.made_by_apply,
        "why_foreign": facts.sample.why_foreign or "",
        "drift": [asdict(difference) for difference in facts.sample.drift],
    }


def _publisher(facts: Facts) -> str | None:
    """Return "relay" or "connector", or None if the publisher is not known yet."""
    if facts.postgres is None and all(point.relayed is None for point in facts.sample_past):
        return None
    return "relay" if relayed(facts) else "connector"


def _relay(facts: Facts) -> dict[str, Any] | None:
    relay = facts.postgres.relay if facts.postgres else None
    if relay is None or not relay.set_up:
        return None
    return {
        "workers": relay.workers,
        "stripes": relay.stripes,
        "unowned_stripes": relay.unowned if relay.stripes else None,
        "oldest_unpublished_seconds": relay.oldest_seconds,
        "dead_letters": relay.dead_letters,
        "blocking_dead_letters": relay.blocking,
        "switch_begun": relay.switch_begun,
    }


def _destination(facts: Facts, name: str) -> dict[str, Any] | None:
    """Describe the destination `name`. Return None if the pipeline does not use it, or there is no data."""
    if name != facts.names.destination.name or not facts.destination.document:
        return None
    relay = facts.postgres.relay if facts.postgres else None
    return {**facts.destination.document, "unroutable": relay.unroutable if relay else None}


def _topics(facts: Facts) -> list[dict[str, Any]]:
    kafka = facts.kafka
    if kafka is None:
        return []
    topics = []
    for name, end in sorted(kafka.totals().items()):
        starts = [kafka.starts.get(partition, 0) for partition in kafka.ends if partition[0] == name]
        numbers = {"partitions": len(starts), "end_offset": end, "records": end - sum(starts)}
        topics.append({"name": name, "exists": True, **numbers})
    return topics + [{"name": name, "exists": False} for name in kafka.missing_topics]


def _groups(facts: Facts) -> list[dict[str, Any]]:
    return [
        {
            "name": group_facts.group.name,
            "state": group_facts.group.state,
            "members": group_facts.group.members,
            "lag": group_facts.lag,
            "lag_seconds": group_facts.lag_seconds,
            "dead_letters": facts.postgres and facts.postgres.dead_letters.of(group_facts.group.name),
        }
        for group_facts in facts.groups
    ]


def _server(facts: Facts) -> dict[str, Any] | None:
    if facts.postgres is None:
        return None
    server = facts.postgres.server
    return {
        "version": server.version,
        "in_recovery": server.in_recovery,
        "timeline": server.timeline,
        "system_identifier": server.system_identifier,
        "wal_position": None if server.wal_position is None else lsn.text(server.wal_position),
        "wal_bytes_per_second": facts.wal_rate,
        "wal_directory_bytes": server.wal_dir_bytes,
        "max_slot_wal_keep_size_bytes": server.settings.slot_cap_bytes,
        "free_disk_bytes": facts.sample.disk.free_bytes,
        "heartbeat_senders": facts.postgres.heartbeat_senders,
    }


def slot_row(
    postgres: PostgresSample, slot: Slot, ours: bool, ends: Mapping[str, Any] | None
) -> dict[str, Any]:
    """Describe a replication slot as a JSON object, including its retained WAL and its xmin ages.

    `ours` is True if the slot belongs to this pipeline. `ends` is the slot's nearest forecast, in the format
    returned by `left`.
    """
    return {
        "name": slot.name,
        "ours": ours,
        "kind": slot.kind,
        "plugin": slot.plugin,
        "database": slot.database,
        "temporary": slot.temporary,
        "active_pid": slot.active_pid,
        "held_by": (slot.sender.application or slot.sender.user) if slot.sender else None,
        "wal_status": slot.wal_status,
        "invalidation_reason": slot.invalidation_reason,
        "retained_bytes": retained_bytes(postgres, slot),
        "unconfirmed_bytes": unconfirmed_bytes(postgres, slot),
        "xmin_age": None if slot.lost else slot.xmin_age,
        "catalog_xmin_age": None if slot.lost else slot.catalog_xmin_age,
        "inactive_seconds": slot.inactive_seconds,
        "failover": slot.failover,
        "synced": slot.synced,
        "seconds_left": ends,
    }
