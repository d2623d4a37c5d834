"""The report of an audit, and the files that keep its ids out of memory."""

from __future__ import annotations

import random

import pytest

from outbox_connectors.errors import ExitCode
from outbox_pipeline.auditing.audit import AuditReport
from outbox_pipeline.auditing.spool import open_spool
from outbox_pipeline.cli import output
from outbox_pipeline.cli.audit import audit_lines
from outbox_pipeline.servers.state.gap_table import Gap, described


def ids(*numbers: int) -> list[bytes]:
    return [number.to_bytes(16, "big") for number in numbers]


def test_audit_temporary_id_storage_returns_all_ids_and_groups_equal_ones_together() -> None:
    rng = random.Random(7)
    some = [rng.randbytes(16) for _ in range(60_000)]
    with open_spool() as first, open_spool() as second:
        first.add(some)
        second.add(reversed(some))
        assert first.count == len(some)
        found: list[bytes] = []
        for left, right in zip(first.buckets(), second.buckets(), strict=True):
            assert sorted(left) == sorted(right)
            found += left
    assert sorted(found) == sorted(some)


@pytest.mark.parametrize(
    ("report", "code"),
    [
        (AuditReport(superseded=1, written_off=1, duplicated=1, unexpected=1), ExitCode.OK),
        (AuditReport(unknown=1), ExitCode.WARNING),
        (AuditReport(dead_letters=1), ExitCode.WARNING),
        (AuditReport(gaps=(Gap("slot_lost", "slot s was lost"),)), ExitCode.WARNING),
        (AuditReport(missing=2, in_flight=2), ExitCode.WARNING),
        (AuditReport(missing=2, in_flight=1), ExitCode.CRITICAL),
        (AuditReport(missing=1, unknown=1), ExitCode.CRITICAL),
    ],
)
def test_audit_exit_code_reflects_missing_and_unverified_events(report: AuditReport, code: ExitCode) -> None:
    assert report.outcome is code


def test_audit_keeps_the_order_of_event_ids_that_it_spills_to_disk() -> None:
    some = ids(*range(0, 256 * 9000, 256))
    with open_spool() as spool:
        for at in range(0, len(some), 1000):
            spool.add(some[at : at + 1000])
        assert next(spool.buckets()) == some


def test_audit_warning_explains_why_a_recorded_loss_is_still_open(capsys: pytest.CaptureFixture[str]) -> None:
    gaps = (Gap("slot_lost", "slot s was lost", 60.0), Gap("history_diverged", "restored", position=7))
    report = AuditReport(gaps=gaps, why_open="the audit checked only part of the outbox")
    output.show(output.CommandResult(None, audit_lines(report)), as_json=False)
    lost, diverged = capsys.readouterr().err.splitlines()
    assert lost.endswith("still open because the audit checked only part of the outbox")
    assert diverged.endswith("needs to be repaired. Run outboxctl recover")
    assert described(gaps).cause.startswith("slot s was lost (seen 1970-01-01 00:01:00 UTC): ")
    assert described(gaps).cause.endswith("; and 1 more such gap")
