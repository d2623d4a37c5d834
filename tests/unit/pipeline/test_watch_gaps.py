"""Losses that no comparison can find: rows that cannot be compared, and an offset from before a restore."""

from __future__ import annotations

import os
import shlex
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from outbox_connectors.definition import Capture, Definition
from outbox_connectors.definition_file import loading
from outbox_connectors.errors import ExitCode
from outbox_connectors.findings import Finding, Severity
from outbox_pipeline.cli import Invocation
from outbox_pipeline.servers.postgres.captured_tables import SkippedTables
from outbox_pipeline.servers.postgres.positions import LogMark, contradicts
from outbox_pipeline.servers.postgres.shell_commands import CommandTarget
from outbox_pipeline.servers.state.format_number import UnknownFormat
from outbox_pipeline.servers.state.gap_table import Gap
from outbox_pipeline.watch.assessment import Assessor
from outbox_pipeline.watch.estimates.facts import Facts, facts_of
from outbox_pipeline.watch.past.gap_files import GapFiles
from outbox_pipeline.watch.rules.slot import history_diverged
from outbox_pipeline.watch.run.gap_memory import GapMemory, present_gaps
from outbox_pipeline.watch.sources.sample import GapTable, Sample
from outbox_pipeline.watch.thresholds import Thresholds
from outbox_pipeline.watch.verdict import Verdict
from support.harness import run_outboxctl
from support.watch_samples import (
    HEALTHY,
    MIB,
    NAMES,
    NOW,
    POSTGRES_GONE,
    WAL,
    down,
    history_of,
    later,
    relayed,
    with_connect,
    with_postgres,
    with_reconciliation,
    with_server,
    with_slot,
)

DEFINITION = loading.load(Path(__file__).parents[3] / "connectors" / "outbox.yaml", {})
NOT_COMPARED = with_reconciliation(HEALTHY, unavailable="rows are deleted as they are written")
OF_TABLES = replace(DEFINITION, captured=Capture.TABLES, observed=True)
TABLES = replace(
    with_postgres(HEALTHY, outbox=None, changed_rows=0),
    names=replace(NAMES, table="", target=CommandTarget(("--connector", "shop"), capture=Capture.TABLES)),
    reconciliation=None,
)
NOT_PUBLISHED = Finding(
    "the publication lacks public.orders", code="not_published", severity=Severity.CRITICAL
)


@pytest.fixture(autouse=True)
def _own_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


def facts(*samples: Sample) -> Facts:
    return facts_of(history_of(samples), samples[-1], Thresholds())


@pytest.mark.parametrize(
    ("sample", "code"),
    [
        (with_slot(HEALTHY, wal_status="lost"), "slot_lost"),
        (with_postgres(HEALTHY, slots=()), "slot_missing"),
        (with_postgres(HEALTHY, publication=None), "publication_missing"),
        (with_postgres(HEALTHY, outbox=None), "table_missing"),
    ],
)
def test_watch_records_a_broken_slot_or_publication_as_loss_if_delivery_is_unverifiable(
    sample: Sample, code: str
) -> None:
    assert [gap.code for gap in present_gaps(facts(sample), compared=False)] == [code]
    assert present_gaps(facts(sample), compared=True) == []


def test_no_data_loss_is_recorded_before_the_first_apply_or_with_the_relay() -> None:
    new = with_connect(with_postgres(HEALTHY, slots=(), publication=None), state=None, offset_lsn=None)
    assert present_gaps(facts(new), compared=False) == []
    assert present_gaps(facts(HEALTHY, later(relayed(HEALTHY), 5)), compared=False) == []


def test_a_stored_offset_beyond_the_wal_end_is_always_recorded_as_data_loss() -> None:
    (gap,) = present_gaps(facts(with_connect(HEALTHY, offset_lsn=WAL + 64 * MIB)), compared=True)
    assert (gap.code, gap.position) == ("history_diverged", WAL + 64 * MIB)


def remembering(*samples: Sample, definition: Definition = DEFINITION) -> Verdict:
    """Assess the samples in a new process that may not write to the database."""
    assessor = Assessor(Thresholds(), note_gaps=GapMemory(definition, store=False).record_gaps)
    return [assessor.step(sample) for sample in samples][-1].verdict


def test_a_read_only_watch_remembers_a_possible_loss_until_delivery_is_verified() -> None:
    remembering(with_postgres(NOT_COMPARED, publication=None))
    for sample in (
        NOT_COMPARED,
        replace(HEALTHY, postgres=POSTGRES_GONE),
        with_reconciliation(HEALTHY, compared_until=None),
    ):
        repaired = remembering(later(sample, 5))
        assert (repaired.key, repaired.severity) == ("events_missing", "critical")
        assert "publication shop_outbox was missing" in repaired.cause
        assert "write-off" in repaired.notes[0]
    assert remembering(later(HEALTHY, 10)).key == "healthy"
    assert remembering(later(NOT_COMPARED, 20)).severity == "ok"


@pytest.mark.parametrize(
    "fault",
    [
        with_postgres(TABLES, slots=()),
        with_slot(TABLES, wal_status="lost"),
        with_postgres(TABLES, publication=None),
        with_postgres(TABLES, skipped=(SkippedTables(NOT_PUBLISHED, ("public.orders",)),)),
        with_connect(TABLES, offset_lsn=WAL - 64 * MIB),
        with_connect(TABLES, offset_lsn=WAL + 64 * MIB),
        with_server(with_postgres(TABLES, slots=()), in_recovery=True),
    ],
)
def test_data_loss_on_a_connector_without_an_outbox_is_reported_until_it_is_acknowledged(
    fault: Sample,
) -> None:
    assert remembering(fault, definition=OF_TABLES).severity == "critical"
    repaired = remembering(later(TABLES, 60), definition=OF_TABLES)
    assert (repaired.key, repaired.severity) == ("events_missing", "critical")
    assert paste(repaired) == ExitCode.OK
    assert remembering(later(TABLES, 120), definition=OF_TABLES).severity == "ok"
    assert paste(repaired) == ExitCode.REFUSED


def paste(shown: Verdict) -> int:
    """Run the printed write-off as if Kafka Connect had described the connector."""
    (command,) = shown.next_step.command_lines
    return write_off(*shlex.split(command)[4:])


def write_off(*options: str) -> int:
    with mock.patch.object(Invocation, "load_definition", return_value=OF_TABLES):
        return run_outboxctl(
            ["--connector", "shop", "--url", "http://connect", "write-off", *options], ()
        ).code


def test_write_off_command_printed_for_an_earlier_data_loss_does_not_clear_newer_ones() -> None:
    files = GapFiles.of(os.environ, OF_TABLES)
    no_slot = with_postgres(TABLES, slots=())
    first = remembering(no_slot, later(TABLES, 10), definition=OF_TABLES)
    second = remembering(later(no_slot, 20), later(TABLES, 30), definition=OF_TABLES)
    assert (paste(first), [gap.seen_at for gap in files.read()]) == (ExitCode.REFUSED, [NOW])
    remembering(later(with_postgres(TABLES, publication=None), 40), definition=OF_TABLES)
    assert (paste(second), [gap.code for gap in files.read()]) == (ExitCode.OK, ["publication_missing"])


def test_a_data_loss_recorded_while_an_earlier_one_is_acknowledged_is_still_reported() -> None:
    files = GapFiles.of(os.environ, OF_TABLES)
    no_slot = with_postgres(TABLES, slots=())
    remembering(no_slot, later(TABLES, 10), definition=OF_TABLES)
    shown = files.read()

    remembering(later(no_slot, 20), later(TABLES, 30), definition=OF_TABLES)
    files.write_off(shown, "rebuilt")

    assert remembering(later(TABLES, 40), definition=OF_TABLES).key == "events_missing"


def test_removing_a_data_loss_from_the_watch_state_file_keeps_a_newer_one_of_its_kind() -> None:
    files = GapFiles.of(os.environ, OF_TABLES)
    no_slot = with_postgres(TABLES, slots=())
    remembering(no_slot, definition=OF_TABLES)
    (earlier,) = files.read()
    remembering(later(no_slot, 20), definition=OF_TABLES)

    newer = files.remove(earlier)

    assert files.read() == (newer,)


def test_watch_shows_a_data_loss_from_its_local_file_only_if_newer_than_the_database_one() -> None:
    def with_stored(seen_at: float) -> Sample:
        stored = Gap("publication_missing", "it was missing", seen_at, id=7)
        return later(with_postgres(NOT_COMPARED, gap_table=GapTable(open=(stored,))), 20)

    files = GapFiles.of(os.environ, DEFINITION)
    remembering(with_postgres(NOT_COMPARED, publication=None))

    assert "and 1 more such gap" in remembering(with_stored(NOW - 60)).cause
    assert len(files.read()) == 1
    assert "more such gap" not in remembering(with_stored(NOW + 10)).cause
    assert files.read() == ()


def test_advice_for_an_unused_physical_slot_warns_about_the_standby() -> None:
    names = replace(TABLES.names, target=CommandTarget(("--slot", "standby"), capture=Capture.UNKNOWN))
    unread = with_slot(down(TABLES), kind="physical", plugin=None, database=None)
    step = remembering(replace(unread, names=names, connect=None), definition=OF_TABLES).next_step
    assert "a standby may then have to be rebuilt" in str(step.advice)


def test_write_off_command_for_all_recorded_data_losses_requires_confirmation() -> None:
    files = GapFiles.of(os.environ, OF_TABLES)
    remembering(with_postgres(TABLES, slots=()), definition=OF_TABLES)
    for options in ((), ("--scope", ""), ("--scope", "all", "--yes")):
        assert (write_off("--reason", "rebuilt", *options), len(files.read())) == (ExitCode.USAGE, 1)
    assert (write_off("--reason", "rebuilt", "--yes"), files.read()) == (ExitCode.OK, ())


def test_harmless_connector_states_are_not_recorded_as_data_loss() -> None:
    registered = with_connect(with_postgres(TABLES, slots=(), publication=None), offset_lsn=None)
    empty_table = with_postgres(TABLES, skipped=(SkippedTables(NOT_PUBLISHED, ()),))
    assert remembering(empty_table, definition=OF_TABLES).severity == "warning"
    moved_by_the_driver = with_slot(TABLES, restart_lsn=WAL - 10, confirmed_lsn=WAL)
    history = [registered, later(TABLES, 2), later(moved_by_the_driver, 4), later(moved_by_the_driver, 6)]
    assert remembering(*history, later(TABLES, 8), definition=OF_TABLES).severity == "ok"


def test_watch_records_data_loss_if_the_slot_was_recreated_between_two_checks() -> None:
    used, anew = with_slot(TABLES, total_txns=900), later(with_slot(TABLES, total_txns=3), 3600)
    for reset in (with_server(anew, stats_reset_at=NOW + 5), with_slot(anew, stats_reset_at=NOW + 5)):
        assert remembering(used, reset, definition=OF_TABLES).severity == "ok"
    assert "created again" in remembering(used, anew, definition=OF_TABLES).cause
    files = GapFiles.of(os.environ, OF_TABLES)
    files.write_off(files.read(), "rebuilt")
    assert remembering(used, anew, definition=OF_TABLES).severity == "ok"
    used_again = later(used, 3700)
    assert "created again" in remembering(used_again, later(anew, 200), definition=OF_TABLES).cause


def test_a_data_loss_file_in_an_unknown_format_is_reported_and_not_overwritten(tmp_path: Path) -> None:
    without_slot = with_postgres(TABLES, slots=())
    remembering(without_slot, definition=OF_TABLES)
    (file,) = tmp_path.glob("outboxctl/*/*.json")
    file.write_text('{"format": 99}')

    verdict = remembering(without_slot, later(TABLES, 5), definition=OF_TABLES)
    assert verdict.key == "events_missing"
    assert "it has format 99" in verdict.cause

    files = GapFiles(file.parent)
    with pytest.raises(UnknownFormat):
        files.remove(files.read()[0])
    assert file.read_text() == '{"format": 99}'


def test_a_corrupt_or_unwritable_state_directory_does_not_hide_a_loss(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    remembering(with_postgres(TABLES, slots=()), definition=OF_TABLES)
    (file,) = tmp_path.glob("outboxctl/*/*.json")
    file.write_text('{"seen_at": "')
    assert remembering(TABLES, definition=OF_TABLES).key == "events_missing"
    monkeypatch.setenv("XDG_STATE_HOME", str(file))
    repaired = remembering(with_postgres(TABLES, slots=()), later(TABLES, 5), definition=OF_TABLES)
    assert repaired.key == "events_missing"
    assert "will be forgotten" in repaired.notes[-1]


@pytest.mark.parametrize(
    ("reached_at", "at", "position", "expected"),
    [
        (100.0, 103.0, 999, True),
        (100.0, 101.0, 999, False),  # the clocks may differ by as much
        (100.0, 103.0, 1000, False),  # the log had reached it
        (100.0, 90.0, 1, False),  # before it was reached
    ],
)
def test_a_stored_offset_that_the_wal_has_not_reached_indicates_a_restore(
    reached_at: float, at: float, position: int, expected: bool
) -> None:
    assert contradicts(1000, reached_at, [LogMark(at, position)], 2.0) is expected


def test_a_database_restore_is_detected_even_after_the_wal_passes_the_stored_offset() -> None:
    """Seen once before it had passed, or only to have gone backwards: 13 kB of WAL wait then."""
    offset = WAL - 1000
    seen = with_slot(HEALTHY, sender=None, confirmed_lsn=WAL - 9000)
    behind = with_server(later(seen, 20), wal_position=WAL - 5000)
    passed = with_server(later(seen, 40), wal_position=WAL + 4000)
    assert history_diverged(facts(seen, behind, passed)) is not None
    ahead = with_server(seen, wal_position=WAL + 20_000)
    backwards = facts(ahead, passed)
    found = history_diverged(backwards)
    assert found is not None
    assert str(found.next_step).startswith("outboxctl recover")
    confirmed = with_slot(passed, confirmed_lsn=offset)
    assert history_diverged(facts(ahead, confirmed)) is None
    assert history_diverged(facts(seen, later(seen, 20), later(seen, 40, wal=64 * MIB))) is None
