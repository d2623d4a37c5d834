"""Random lives of a pipeline, in which the reconciliation is judged by the model's ledger."""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from random import Random
from typing import Final
from unittest import mock

import pytest

from outbox_connectors.definition import Encoding
from outbox_pipeline.reconciliation import (
    Comparison,
    OldRows,
    Outcome,
    ReasonCode,
    doubt,
    kept_rows,
    stored_form,
)
from outbox_pipeline.reconciliation.checkpoint import Checkpoint, TopicProgress
from outbox_pipeline.reconciliation.comparison import ComparisonRun
from outbox_pipeline.reconciliation.delivery import DELETABLE
from outbox_pipeline.reconciliation.position_set import PositionSet
from outbox_pipeline.reconciliation.records import RecordForm
from outbox_pipeline.reconciliation.resume_point import not_found_by
from outbox_pipeline.reconciliation.rounds import SKEW_SECONDS, Round, Routing
from outbox_pipeline.reconciliation.status import ONCE_DELIVERED
from outbox_pipeline.servers.postgres.outbox_shape import HeaderNames
from support.reconciliation_model import (
    DEFINITION,
    RETENTION,
    TOPIC,
    Event,
    Log,
    ModelRows,
    ModelTopics,
    Servers,
)
from support.run_length import SEED, sized

ALL_RECORDS: Final = 1000
ACTION_SECONDS: Final = 2 * SKEW_SECONDS
KEEP: Final = 10 * ACTION_SECONDS
KEYS: Final = ("a", "d")
REMOVED_AFTER_DELIVERY: Final = ReasonCode.REMOVED_AFTER_DELIVERY


@dataclass(slots=True)
class Life:
    """What can happen to a pipeline, and what must hold afterwards. An action chooses by `pick`."""

    serial_ids: bool
    servers: Servers = field(default_factory=Servers)
    stored: str = json.dumps(stored_form.document(Checkpoint()))
    forged: bool = False
    truncated: bool = False  # and no stored checkpoint has seen that yet
    misled: bool = False  # records were truncated that no step had read, so it may pass over their successors

    def act(self, action: str, pick: int = ALL_RECORDS) -> None:
        self.servers.now += ACTION_SECONDS
        getattr(self, action)(pick)

    # -- the application and the connector

    def _new_event(self, position: int, pick: int) -> Event:
        self.servers.inserted += 1
        event_id = b"%d" % (position if self.serial_ids else self.servers.inserted)
        return Event(position, event_id, KEYS[pick % len(KEYS)], self.servers.now)

    def begin(self, pick: int) -> None:
        self.servers.sequence += 1
        self.servers.open.append(self._new_event(self.servers.sequence, pick))

    def rollback(self, pick: int) -> None:
        if self.servers.open:
            self.servers.open.pop(pick % len(self.servers.open))

    def commit(self, pick: int) -> None:
        if self.servers.open:
            event = self.servers.open.pop(pick % len(self.servers.open))
            self.servers.wal.append(event)
            self.servers.hidden.append(event)

    def show(self, pick: int) -> None:
        if self.servers.hidden:
            event = self.servers.hidden.pop(pick % len(self.servers.hidden))
            self.servers.rows[event.position] = event

    def write(self, pick: int) -> None:
        self.begin(pick)
        self.commit(-1)
        self.show(-1)

    def delete_row(self, pick: int) -> None:
        """Delete a row as a clean-up job does, unless the trigger refuses."""
        rows = self.servers.rows
        if rows and not self.servers.trigger.enabled:
            rows.pop(sorted(rows)[pick % len(rows)]).deleted = True

    def write_and_delete(self, pick: int) -> None:
        self.write(pick)
        self.delete_row(-1)

    def toggle_trigger(self, pick: int) -> None:
        self._end_transactions()  # ALTER TABLE waits for them
        trigger, version = self.servers.trigger, str(self.servers.now)
        self.servers.trigger = replace(trigger, enabled=not trigger.enabled, unaltered=False, version=version)

    def restore_dump(self, pick: int) -> None:
        trigger, version = self.servers.trigger, str(self.servers.now)
        self.servers.trigger = replace(
            trigger, unaltered=trigger.enabled, version=version, table_version=version
        )

    def _unsent(self) -> list[Event]:
        return [event for event in self.servers.wal if not event.sent]

    def send(self, pick: int) -> None:
        for event in self._unsent()[: pick + 1]:
            event.sent = True
            self.servers.now += 1
            self.servers.publish(event)

    def lose(self, pick: int) -> None:
        for event in self._unsent()[:1]:
            event.sent = event.harmed = True

    def confirm(self, pick: int) -> None:
        self.servers.confirmed = len(self.servers.wal) - len(self._unsent())

    def _end_transactions(self) -> None:
        while self.servers.open or self.servers.hidden:
            self.commit(0)
            self.show(0)

    def drain(self, pick: int) -> None:
        self._end_transactions()
        self.send(ALL_RECORDS)

    # -- faults, and time

    def age(self, pick: int) -> None:
        """Let half a retention pass, and remove what is older than a whole one from one partition."""
        if self.truncated:  # what is lost and would have expired before the next look leaves no trace
            return
        self.servers.now += RETENTION * 0.51
        log = self.servers.logs[pick % len(self.servers.logs)]
        log.start = max(log.start, sum(at < self.servers.now - RETENTION for _, at in log.records))

    def trim(self, pick: int) -> None:
        """Remove the oldest record, as retention by size does."""
        log = self.servers.logs[pick % len(self.servers.logs)]
        if not self.truncated and log.start + 1 < len(log.records):
            log.start += 1
            self.servers.by_size = True

    def purge(self, pick: int) -> None:
        """Empty one partition, as a retention.ms that is lowered for a while does."""
        if self.truncated:
            return
        log = self.servers.logs[pick % len(self.servers.logs)]
        for event, _ in log.records:  # missing, unless the checkpoint still knows it at the next comparison
            event.harmed = True
        log.start = len(log.records)

    def truncate(self, pick: int) -> None:
        log = self.servers.logs[pick % len(self.servers.logs)]
        for _ in range(min(1 + pick // 2, len(log.records) - log.start)):
            log.records.pop()[0].harmed = self.truncated = True
        read = (
            self.checkpoint().topics.get(TOPIC, TopicProgress()).partitions[pick % len(self.servers.logs) :]
        )
        if not (read and read[0].last_record and read[0].last_record.offset >= len(log.records)):
            self.misled = True
        if log.start == len(log.records):  # nothing shows any more how old the expired records were
            for event, _ in log.records:
                event.harmed = True

    def delete_topic(self, pick: int) -> None:
        for log in self.servers.logs:
            for event, _ in log.records:
                event.harmed = True
        self.servers.topic_id += 1
        self.servers.logs = [Log() for _ in self.servers.logs]

    def mirror(self, pick: int) -> None:
        """Replace the topic by a copy that has the first `pick` records of each partition."""
        copies = [Log(0, log.records[log.start :][:pick]) for log in self.servers.logs]
        self.delete_topic(pick)
        self.servers.logs = copies

    def partition_table(self, pick: int) -> None:
        self.servers.partitioned = True

    def rewrite_row(self, pick: int) -> None:
        """Put another row at the position of a row."""
        self.drain(pick)
        if self.servers.rows:
            self.servers.now += ACTION_SECONDS
            position = sorted(self.servers.rows)[pick % len(self.servers.rows)]
            self.servers.rows[position] = event = self._new_event(position, pick)
            self.servers.wal.append(event)

    def restart_sequence(self, pick: int) -> None:
        """Empty the table, with TRUNCATE or with DELETE, and number the rows from 1 again."""
        self.drain(pick)
        self.servers.rows.clear()
        self.servers.sequence = 0
        self.servers.files += pick % 2

    def forge(self, pick: int) -> None:
        """Make the checkpoint claim that everything was delivered, or written off."""
        checkpoint = self.checkpoint()
        claimed = PositionSet.of(self.servers.rows)
        checkpoint.clear_outcome(claimed)
        checkpoint.position = self.servers.sequence
        if pick % 2:
            checkpoint.set_outcome(Outcome.WRITTEN_OFF, TOPIC, ReasonCode.OPERATOR, claimed, self.servers.now)
        self._store(checkpoint)
        self.forged = True

    # -- outboxctl

    def _routing(self) -> Routing:
        form = RecordForm(HeaderNames(), Encoding.PLAIN)
        return Routing(form, None, SKEW_SECONDS if self.serial_ids else None, (TOPIC,), keyed=True)

    def checkpoint(self) -> Checkpoint:
        checkpoint = stored_form.parse(self.stored)
        doubt.follow_sequence(checkpoint, ModelRows(self.servers))
        return checkpoint

    def _store(self, checkpoint: Checkpoint) -> None:
        self.stored = json.dumps(stored_form.document(checkpoint))

    def step_without_idle(self, pick: int) -> None:
        """Step as a watch does between two checks of idle partitions: it may be late, but never wrong."""
        checkpoint, kafka = self.checkpoint(), ModelTopics(self.servers, pick)
        rows, deadline = ModelRows(self.servers), sys.float_info.max
        Round(DEFINITION, self._routing(), checkpoint, rows, kafka, deadline, skips_idle=True).run(None)
        if not self.forged:
            self._check_alarm(checkpoint, may_be_late=self.truncated)
        self._store(checkpoint)
        if checkpoint.started_over:
            self.truncated = False

    def killed_step(self, pick: int) -> Checkpoint:
        checkpoint, kafka = self.checkpoint(), ModelTopics(self.servers, pick)
        rows = ModelRows(self.servers)
        Round(DEFINITION, self._routing(), checkpoint, rows, kafka, sys.float_info.max).run(None)
        if not self.forged:
            self._check_alarm(checkpoint)
        return checkpoint

    def step(self, pick: int) -> None:
        checkpoint = self.killed_step(pick)
        self._store(checkpoint)
        if checkpoint.started_over or checkpoint.compared_until == self.servers.now:
            self.truncated = False

    def _check_alarm(self, checkpoint: Checkpoint, *, may_be_late: bool = False) -> None:
        if kept_rows.kept_since(self.servers.trigger, checkpoint.late_trigger) is not None:
            assert not any(event.deleted for event in self._unsent()), "an audit would close a gap wrongly"

        current = checkpoint.compared_until == self.servers.now and not may_be_late
        for row in self.servers.rows.values():
            outcome = checkpoint.outcome_of(row.position)
            assert outcome is not Outcome.MISSING or row.harmed or self.misled, "a false alarm"
            assert outcome is not Outcome.WRITTEN_OFF or row.written_off
            assert outcome is not Outcome.IN_FLIGHT or not current
            if outcome is Outcome.DELIVERED:
                assert row.reached_kafka, "delivered without a record"
                assert not current or self._was_on_kafka_until_it_expired(row), "healthy over a lost record"

    def _was_on_kafka_until_it_expired(self, row: Event) -> bool:
        return any(event is row for event, _ in self.servers.logs[row.partition].records)

    def _may_have_expired(self, row: Event) -> bool:
        log = self.servers.logs[row.partition]
        if log.start == len(log.records):
            return bool(log.start) and row.occurred_at < self.servers.now - RETENTION
        return bool(log.start) and row.occurred_at <= log.records[log.start][1]

    def _compare(self, before: float | None = None, *, whole_topic: bool = False) -> Comparison:
        checkpoint = self.checkpoint()
        old = OldRows(datetime.fromtimestamp(before, UTC), ["outbox"]) if before else None
        rows = ModelRows(self.servers)
        run = ComparisonRun(DEFINITION, rows.only(old) if old else rows, self._routing(), checkpoint)
        if old:
            run.select_old(old)
        if whole_topic:
            run.observe(lambda records, with_row: None, (), messages=False)
        comparison = run.compare(ModelTopics(self.servers), 0.0, None, None, final=False)
        for row in self.servers.rows.values():
            if before is None or row.occurred_at < before:
                self._check_comparison(comparison, row)
        if checkpoint.needs_step_before(comparison.checkpoint, comparison.found):
            self.step(ALL_RECORDS)
            checkpoint = self.checkpoint()
        checkpoint.apply_comparison(comparison.checkpoint, comparison.found, self.servers.now)
        self._store(checkpoint)
        if old and any(group.reason in ONCE_DELIVERED for group in comparison.status.groups):
            self._compare()  # as `prune` does
        return comparison

    def _check_comparison(self, comparison: Comparison, row: Event) -> None:
        """Whatever the checkpoint says, only a row that is older than its partition's records is excused."""
        assert (row.position in comparison.found) == self.servers.has_record(row)
        assert row.position not in comparison.numbers(Outcome.WRITTEN_OFF) or row.written_off
        if row.position in comparison.numbers(Outcome.MISSING):
            assert row.harmed or self.forged or self.misled, "a false alarm"
        elif row.position in comparison.delivered_earlier:
            by_size = self.servers.by_size and self._may_have_expired(row)
            assert by_size or row.occurred_at < self.servers.now - RETENTION
            assert row.reached_kafka or self.forged or row.written_off
        elif row.position in comparison.checkpoint.positions(Outcome.UNKNOWN, reason=REMOVED_AFTER_DELIVERY):
            assert self.servers.logs[row.partition].start, "removed from a partition that has lost nothing"
            assert row.reached_kafka or self.forged or row.written_off
        elif row.position in comparison.numbers(Outcome.UNKNOWN) and not self.serial_ids:
            assert self._may_have_expired(row), "unknown without evidence of expiry"

    def audit(self, pick: int) -> None:
        self._compare(whole_topic=True)

    def prune(self, pick: int) -> None:
        self.step(ALL_RECORDS)
        comparison = self._compare(self.servers.now - KEEP)
        for position in comparison.numbers(*DELETABLE) - comparison.delivered_earlier:
            row = self.servers.rows.pop(position)
            assert self.servers.has_record(row) or row.written_off, "an undelivered row was pruned"
            assert row.occurred_at < self.servers.now - KEEP

    def recover(self, pick: int) -> None:
        outcomes = (Outcome.MISSING, Outcome.UNKNOWN) if pick % 2 else (Outcome.MISSING,)
        self._check_comparison_from_checkpoint()
        for position in self._compare().numbers(*outcomes):
            self.servers.now += 1
            self.servers.publish(self.servers.rows[position])
        self.audit(pick)

    def _check_comparison_from_checkpoint(self) -> None:
        """It finds only rows without a record and, unless the checkpoint is wrong, all that never had one."""
        checkpoint, kafka = self.killed_step(1), ModelTopics(self.servers)
        if checkpoint.started_over:
            return

        not_found = not_found_by(checkpoint, include_unknown=False)
        rows = {
            at: row for at, row in self.servers.rows.items() if at > checkpoint.position or at in not_found
        }
        run = ComparisonRun(
            DEFINITION, ModelRows(replace(self.servers, rows=rows)), self._routing(), checkpoint
        )
        run.resume_reading(kafka)
        missing = run.compare(kafka, 0.0, None, None, final=True).numbers(Outcome.MISSING)
        assert not any(self.servers.has_record(self.servers.rows[position]) for position in missing)

        whole = ComparisonRun(DEFINITION, ModelRows(self.servers), self._routing(), checkpoint)
        delayed = whole.compare(kafka, 0.0, None, None, final=True).numbers(Outcome.MISSING) - missing
        delayed -= checkpoint.positions(Outcome.UNKNOWN)
        assert self.forged or all(self.servers.rows[position].reached_kafka for position in delayed)

    def write_off(self, pick: int) -> None:
        for position in self._compare().numbers(Outcome.MISSING, Outcome.UNKNOWN):
            self.servers.rows[position].written_off = True
        self.audit(pick)

    def settle(self) -> Checkpoint:
        self.act("drain")
        for action in ("step", "confirm", "step", "step"):
            self.act(action)
        return self.checkpoint()


WEIGHTS: Final = {
    **dict.fromkeys(("write", "send", "confirm"), 12),
    **dict.fromkeys(("step", "step_without_idle"), 6),
    **dict.fromkeys(("begin", "commit", "show", "age"), 4),
    **dict.fromkeys(("lose", "trim", "prune", "killed_step"), 2),
    **dict.fromkeys(("rollback", "truncate", "audit", "recover", "rewrite_row"), 1),
    **dict.fromkeys(("delete_topic", "restart_sequence", "write_off"), 0.4),
    **dict.fromkeys(("toggle_trigger", "delete_row", "write_and_delete"), 3),
    "forge": 0.15,
}


def live(life: Life, history: Sequence[tuple[str, int]]) -> None:
    """Go through a history. Afterwards, `recover --include-unknown` must leave nothing to report."""
    for action, pick in history:
        life.act(action, pick)
    life.settle()
    life.act("recover", 1)
    checkpoint = life.settle()
    if checkpoint.unresolved & PositionSet.of(life.servers.rows):  # it has started over, and forgot proofs
        life.act("recover", 1)
        checkpoint = life.settle()
    assert not checkpoint.unresolved & PositionSet.of(life.servers.rows)
    assert life.forged or all(row.reached_kafka or row.written_off for row in life.servers.rows.values())


@pytest.mark.slow
@pytest.mark.parametrize("serial_ids", [False, True], ids=["uuid", "serial"])
def test_reconciliation_stays_correct_under_random_simulated_failures(serial_ids: bool) -> None:
    for seed in range(SEED, SEED + sized(100, 5000)):
        random = Random(seed)
        actions = random.choices(list(WEIGHTS), list(WEIGHTS.values()), k=100)
        try:
            live(Life(serial_ids), [(action, random.randrange(6)) for action in actions])
        except AssertionError as error:
            error.add_note(f"OUTBOX_SEED={seed}")
            raise


def after(history: str, *, serial_ids: bool) -> Checkpoint:
    """Return the settled checkpoint after actions that are written as NAME or NAME:PICK."""
    life = Life(serial_ids)
    for word in history.split():
        action, _, pick = word.partition(":")
        life.act(action, int(pick or ALL_RECORDS))
    return life.settle()


@pytest.mark.parametrize(
    ("looks", "reason"),
    [("", ReasonCode.REMOVED_EARLY), ("confirm step step forge:0 audit", REMOVED_AFTER_DELIVERY)],
    ids=["first look", "forged"],
)
def test_delivery_check_does_not_assume_that_a_recent_event_absent_from_kafka_expired(
    looks: str, reason: ReasonCode
) -> None:
    history = f"write:0 send age:0 age:0 write:0 lose write:0 send {looks}"
    assert list(after(history, serial_ids=False).positions(Outcome.UNKNOWN, reason=reason)) == [2]


@pytest.mark.parametrize(
    "then",
    [
        "audit",
        "audit audit recover:0",
        "write:0 send audit",
        "prune",  # which asks only about the first row
        "audit write:1 send step truncate:1 write:1 write:1 send recover:0",  # the comparison starts over
    ],
)
def test_reconciliation_separates_purged_records_from_events_that_never_arrived(then: str) -> None:
    before = f"write:0 send {'confirm ' * 10} write:0 send write:0 lose confirm step step"
    checkpoint = after(f"{before} purge:0 {then}", serial_ids=False)
    assert list(checkpoint.positions(Outcome.UNKNOWN)) == [1, 2]
    assert list(checkpoint.positions(Outcome.UNKNOWN, reason=REMOVED_AFTER_DELIVERY)) == [1, 2]
    assert list(checkpoint.positions(Outcome.MISSING)) == ([] if "recover" in then else [3])


@pytest.mark.parametrize(
    "move",
    ["mirror", "mirror:1", "mirror:1 step restart_sequence", "mirror:0", "delete_topic write:0 write:0 send"],
)
def test_events_pruned_from_the_outbox_count_as_unverified_after_their_topic_is_replaced(move: str) -> None:
    history = f"write:0 write:0 send step {'confirm ' * 10} prune {move}"
    status = after(history, serial_ids=False).status(0.0)
    assert (status.missing, status.unknown) == (0, 2)


def test_an_idle_partition_is_rechecked_before_a_row_is_reported_missing() -> None:
    life = Life(serial_ids=False)
    for action in ("write", "send", "step", "truncate", "write", "send", "step_without_idle", "confirm"):
        life.act(action, 1)
    for _ in range(4):
        life.act("step_without_idle")
    assert list(life.checkpoint().positions(Outcome.MISSING)) == [1]


def test_reconciliation_remembers_old_topics_when_the_topic_template_changes() -> None:
    checkpoint = Checkpoint(position=7, topics={"v1.order": TopicProgress("id")})
    checkpoint.follow_template("v1.{aggregate_type}")
    assert (checkpoint.former_topics, checkpoint.renamed_after) == ([], 0)
    checkpoint.follow_template("v2.{aggregate_type}")
    assert (checkpoint.former_topics, checkpoint.renamed_after) == (["v1.order"], 7)
    checkpoint.topics["v2.order"] = TopicProgress("id")
    checkpoint.follow_template("v1.{aggregate_type}")
    assert checkpoint.former_topics == ["v2.order"]


def test_an_old_record_with_a_reused_serial_id_does_not_prove_delivery() -> None:
    checkpoint = after("write:0 send restart_sequence:1 write:0 lose", serial_ids=True)
    assert list(checkpoint.positions(Outcome.UNKNOWN)) == [1]


def test_delivery_check_does_not_report_an_unsent_row_with_a_reused_event_id_as_missing() -> None:
    life = Life(serial_ids=True)
    for action in ("write", "begin", "rewrite_row", "step", "trim", "audit"):
        life.act(action, 4)
    assert list(life.checkpoint().positions(Outcome.UNKNOWN, reason=ReasonCode.OLDER_RECORD)) == [1]
    assert not life.settle().unresolved


def test_delivery_check_finds_an_event_truncated_from_kafka_even_if_later_rows_are_gone() -> None:
    life = Life(serial_ids=False)
    for action in ("write", "send", "step", "truncate", "write", "send", "step"):
        life.act(action, ALL_RECORDS if action == "step" else 0)
    del life.servers.rows[2]
    assert list(life.settle().positions(Outcome.MISSING)) == [1]


@pytest.mark.parametrize(("expiry", "lost"), [("", 1), ("age:0 age:0 step", 0)], ids=["kept", "expired"])
def test_deleting_a_topic_marks_unexpired_events_without_an_outbox_row_as_unverified(
    expiry: str, lost: int
) -> None:
    history = f"write:0 send step {'confirm ' * 10} prune {expiry} delete_topic"
    assert after(history, serial_ids=False).status(0.0).unknown == lost


@pytest.mark.parametrize("serial_ids", [False, True], ids=["uuid", "serial"])
@pytest.mark.parametrize(
    ("history", "missing", "unknown"),
    [
        ("write send step:0 confirm step:0", [], []),
        ("begin write send confirm step commit show lose", [1], []),
        ("write send write lose confirm step prune", [2], []),
        ("write write send step truncate:2 write write write send", [1, 2], []),
        ("write:0 send step truncate:0 truncate:1 write:0 send", [1], []),
        # The partition grows again to its former end, by the record of a row that no step ever sees.
        ("write:1 send step toggle_trigger truncate:1 write_and_delete:1", [1], []),
        ("write:1 send step toggle_trigger write_and_delete:1 step truncate:1", [1], []),
        ("write:1 send step toggle_trigger truncate:1 write_and_delete:1 send step_without_idle", [1], []),
        ("write send step delete_topic", [1], []),
        ("write write send step rewrite_row:0 lose", [1], []),
        ("write:0 send step restart_sequence:1 write:0 lose write:0 send", [1], []),
        ("write:0 send step restart_sequence:0 write:0 lose write:0 send", [1], []),
        ("write:0 write:1 send age:0 age:0 age:1 write:0 write:1 lose lose", [3, 4], [1, 2]),
        ("write:0 write:1 send step age:0 age:0 age:1", [], []),
        ("write:0 write:1 lose send trim write:1 send trim:0 trim:1", [1], [2]),
        ("write:1 write:0 lose send write:0 send trim:0 trim:1", [1], [2]),
        (
            "write:0 lose confirm step write:0 send write:0 send trim:0 step write:1 send step truncate:1",
            [1, 4],
            [2],
        ),
        # Retention by size removes all records up to the mark that an open transaction holds the round to.
        ("write:0 send step:0 begin write:0 send trim:0 step", [], [1]),
        (
            "write:0 send step:0 begin confirm step:0 rollback begin write:0 write:0 send trim:0 trim:0 step",
            [],
            [1, 4],
        ),
        ("partition_table write send step rewrite_row:0 lose", [1], []),
        ("partition_table write write send step restart_sequence:0 write lose", [1], []),
        ("write lose confirm step forge:0 audit", [1], []),
        ("write lose confirm step forge:1 audit", [1], []),
    ],
)
def test_reconciliation_identifies_the_affected_rows_after_each_simulated_failure(
    history: str, missing: list[int], unknown: list[int], serial_ids: bool
) -> None:
    checkpoint = after(history, serial_ids=serial_ids)
    assert list(checkpoint.positions(Outcome.MISSING)) == missing
    assert list(checkpoint.positions(Outcome.UNKNOWN)) == unknown


@pytest.mark.parametrize(
    ("history", "closes"),
    [
        ("write", True),
        ("write restore_dump", True),
        ("toggle_trigger write send step", False),
        ("write send step toggle_trigger write_and_delete toggle_trigger", False),
        ("write send step toggle_trigger write_and_delete toggle_trigger write step", False),
        ("toggle_trigger write_and_delete toggle_trigger step restore_dump", False),
        ("toggle_trigger write_and_delete toggle_trigger write send step", True),
        ("toggle_trigger write send toggle_trigger step restore_dump", True),
        ("toggle_trigger write send toggle_trigger step toggle_trigger toggle_trigger", False),
        ("toggle_trigger write lose toggle_trigger write send confirm step", False),
    ],
)
def test_audit_can_rule_out_a_suspected_loss_only_if_no_outbox_rows_could_be_deleted(
    history: str, closes: bool
) -> None:
    life = Life(serial_ids=False)
    for action in history.split():
        life.act(action)
    seen_at = life.servers.now

    life.act("write")
    life.settle()
    assert life._compare().status.had_rows_at(seen_at) is closes


@pytest.mark.parametrize("first", ["step", "recover", "audit"])
def test_events_without_an_outbox_row_stay_unverified_after_recovering_a_deleted_topic(first: str) -> None:
    history = (
        f"write:0 send step {'confirm ' * 10} prune write:0 send confirm step delete_topic {first} recover"
    )
    status = after(history, serial_ids=False).status(0.0)
    assert (status.missing, status.unknown) == (0, 1)


@pytest.mark.parametrize("has_open_writer", [False, True])
def test_an_unsent_row_is_not_reported_missing_after_switching_from_debezium_to_relay(
    has_open_writer: bool,
) -> None:
    """While a writer is open, a round uses an earlier mark, for which the slot was gone without a relay."""
    life, checkpoint = Life(serial_ids=False), Checkpoint()

    def compare_without_slot(*, relayed: bool) -> int:
        rows = ModelRows(life.servers)
        rows.state = replace(rows.state, slots={}, present=["", "history"])
        kafka = ModelTopics(life.servers)
        with mock.patch.object(rows, "is_relayed", return_value=relayed):
            Round(DEFINITION, life._routing(), checkpoint, rows, kafka, sys.float_info.max).run(None)
        return checkpoint.status(life.servers.now).missing

    life.act("write")
    assert compare_without_slot(relayed=False) == 1

    if has_open_writer:
        life.act("begin")
    assert compare_without_slot(relayed=True) == 0
    assert list(checkpoint.in_flight) == [1]
