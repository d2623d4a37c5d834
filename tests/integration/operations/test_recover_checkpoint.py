"""`recover` resumes delivery from the checkpoint, and its result does not depend on what that says.

A ledger of ids and numbers judges what has arrived.
"""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from fixtures.relay import Relayed
from outbox_connectors.errors import ExitCode
from outbox_pipeline.reconciliation import (
    Outcome,
    ReasonCode,
    Reconciler,
    delivery,
    resume_point,
    stored_form,
)
from outbox_pipeline.reconciliation.checkpoint import Checkpoint
from outbox_pipeline.reconciliation.position_set import PositionSet
from outbox_pipeline.servers.kafka.topic_reader import arrival
from outbox_pipeline.switching import cutover
from programs.recover_killed_at import POINTS
from programs.switch_killed_at import after_call
from support import past_retention
from support.erasing import on_purpose
from support.harness import Answer, Pipeline
from support.ledger import Ledger
from support.read_counts import count_reads
from support.waiting import PATIENCE_SECONDS, until

pytestmark = pytest.mark.slow

FROM_CHECKPOINT = "first comparing the rows that watch or status has not yet found in Kafka"
FROM_THE_START = "all rows are compared before any is published, because "
RESUMED = "delivery has resumed"
CORRECTED = "the audit has found further rows"


@pytest.fixture
def ledger(own_pipeline: Pipeline) -> Relayed:
    """A pipeline past its retention that has delivered 20 events, all of which its checkpoint has found."""
    assert own_pipeline.run("apply", "--no-wait").code == ExitCode.OK
    past_retention.age(own_pipeline.site.definition, own_pipeline.site.database.conninfo)
    found = Relayed(own_pipeline.site, own_pipeline.folder / "none.yaml")
    found.write(20, keys=3)
    catch_up(found)
    return found


def catch_up(ledger: Relayed) -> None:
    """Move the stored checkpoint to the present, as the watch does."""
    with Reconciler(ledger.definition) as reconciler, ledger.site.admin() as conn:
        send_heartbeat = delivery.heartbeat_sender(conn, ledger.definition)
        status = delivery.catch_up(reconciler, PATIENCE_SECONDS, print, send_heartbeat)
    assert (status.waiting_for, status.stored) == ("", True)


def arrived(ledger: Relayed) -> Ledger:
    """Compare what was written with the records on Kafka, leaving out the heartbeats, which have no id."""
    return ledger.ledger_of(filter(None, (arrival(message).header("id") for message in ledger.read())))


def lose_slot(pipeline: Pipeline) -> None:
    assert pipeline.run("connectors", "stop").code == ExitCode.OK
    until(lambda: pipeline.sql("SELECT 1 FROM pg_replication_slots WHERE NOT active AND slot_name = {slot}"))
    pipeline.sql("SELECT pg_drop_replication_slot({slot})")


def forge(ledger: Relayed, change: Callable[[Checkpoint], object]) -> None:
    with ledger.connect() as conn:
        ((stored,),) = conn.execute("SELECT state::text FROM outbox_checkpoint")
        checkpoint = stored_form.parse(stored)
        change(checkpoint)
        state = json.dumps(stored_form.document(checkpoint))
        conn.execute("UPDATE outbox_checkpoint SET version = gen_random_uuid(), state = %s::jsonb", (state,))


def claim_delivery_of_next(count: int) -> Callable[[Checkpoint], None]:
    def change(checkpoint: Checkpoint) -> None:
        checkpoint.position += count

    return change


def recovered(pipeline: Pipeline, published: int) -> Answer:
    done = pipeline.run("--json", "recover")
    assert done.code == ExitCode.OK, done.out + done.err
    assert done.document()["published"] == published
    return done


def test_recover_works_whether_saved_verification_progress_is_current_stale_or_missing(
    own_pipeline: Pipeline, ledger: Relayed
) -> None:
    lose_slot(own_pipeline)
    ledger.write(10, keys=3)
    assert own_pipeline.run("--json", "recover", "--dry-run").document()["missing"] == [*ledger.written][20:]
    said = recovered(own_pipeline, 10).err
    assert (
        said.index(FROM_CHECKPOINT) < said.index(RESUMED) < said.index("comparing the rows with the topics")
    )
    assert CORRECTED not in said

    with Reconciler(ledger.definition, store=False) as reconciler:
        assert reconciler.status().delivered == 30

    ledger.write(10, keys=3)  # no step has seen these
    until(lambda: not arrived(ledger).missing, "the new events")
    lose_slot(own_pipeline)
    ledger.write(10, keys=3)
    said = recovered(own_pipeline, 10).err
    assert (FROM_CHECKPOINT in said, CORRECTED in said) == (True, False)

    lose_slot(own_pipeline)
    ledger.write(10, keys=3)
    own_pipeline.sql("DELETE FROM outbox_checkpoint")
    assert f"{FROM_THE_START}no checkpoint has been stored" in recovered(own_pipeline, 10).err
    assert arrived(ledger).clean


def test_recover_finds_all_missing_events_even_if_saved_verification_progress_is_forged(
    own_pipeline: Pipeline, ledger: Relayed
) -> None:
    """It calls four lost events delivered, and five delivered ones missing."""
    lose_slot(own_pipeline)
    ledger.write(10, keys=3)
    forge(ledger, claim_delivery_of_next(4))
    delivered = PositionSet.of(range(past_retention.PAST_EVENTS + 1, past_retention.PAST_EVENTS + 6))
    topic = ledger.definition.kafka.topic_of("order")
    forge(ledger, lambda forged: forged.set_outcome(Outcome.MISSING, topic, ReasonCode.NONE, delivered, 1.0))

    done = recovered(own_pipeline, 10)
    steps = ("6 rows are not in any topic", RESUMED, CORRECTED, "4 rows are not in any topic")
    assert sorted(steps, key=done.err.index) == list(steps)
    counts = arrived(ledger)
    assert (done.document()["audit"]["delivered"], counts.delivered) == (30, 30)
    assert (counts.missing, counts.duplicated) == (0, 0)


def test_recover_ignores_saved_verification_progress_that_is_ahead_of_a_restored_database(
    own_pipeline: Pipeline, ledger: Relayed
) -> None:
    """The last ten rows are undone, and new rows take their positions and further ones."""
    lose_slot(own_pipeline)
    with ledger.connect() as conn:
        conn.execute(on_purpose("DELETE FROM outbox WHERE position > %s"), (past_retention.PAST_EVENTS + 10,))
        conn.execute("SELECT setval('outbox_position_seq', %s)", (past_retention.PAST_EVENTS + 10,))
    ledger.write(15, keys=3)

    done = recovered(own_pipeline, 15)
    assert f"{FROM_THE_START}the checkpoint cannot be used" in done.err
    report = done.document()["audit"]
    assert (report["delivered"], report["unexpected"]) == (25, 10)
    assert arrived(ledger).clean


def test_recover_ignores_saved_verification_progress_when_a_topic_is_compacted(
    own_pipeline: Pipeline, ledger: Relayed
) -> None:
    pipeline = own_pipeline.changed(
        kafka={"aggregates": {"price": {"config": {"cleanup.policy": "compact"}}}}
    )
    assert pipeline.run("apply", "--no-wait").code == ExitCode.OK
    lose_slot(pipeline)
    ledger.write(3, aggregate_type="price")
    topic = ledger.definition.kafka.topic_of("price")
    assert f"{FROM_THE_START}topic {topic} may be compacted" in recovered(pipeline, 3).err


def test_recover_delivers_every_event_after_being_killed_at_each_step(
    own_pipeline: Pipeline, ledger: Relayed
) -> None:
    """The checkpoint hides the only event of one aggregate, and the application goes on writing."""
    lose_slot(own_pipeline)
    ledger.write(1, keys=1, aggregate_type="invoice")
    forge(ledger, claim_delivery_of_next(1))

    file = own_pipeline.folder / "killed.yaml"
    file.write_text(json.dumps(own_pipeline.site.document))
    for point in POINTS:
        ledger.write(5, keys=3)
        command = [sys.executable, "-m", "programs.recover_killed_at", str(file), point]
        killed = subprocess.run(command, cwd=Path(__file__).parents[2], timeout=PATIENCE_SECONDS, check=False)
        assert killed.returncode == -signal.SIGKILL, point
        if point == "connector resumed":  # events flow, but nothing has looked for the hidden one
            assert own_pipeline.run("status", "--no-history").code == ExitCode.CRITICAL

    assert recovered(own_pipeline, 0).document()["audit"]["delivered"] == len(ledger.written)
    assert arrived(ledger).clean


def keep_delivered_rows(ledger: Relayed, count: int) -> int:
    """Write rows of which five fill a block, let the checkpoint find them, and return the table's blocks."""
    with ledger.connect() as conn:
        conn.execute(
            "INSERT INTO outbox SELECT gen_random_uuid(), 'order', n::text, 'Kept', 1,"
            " to_jsonb(repeat('x', 1500)), now() FROM generate_series(1, %s) AS n",
            (count,),
        )
        conn.execute("VACUUM ANALYZE outbox")
        ((blocks,),) = conn.execute("SELECT pg_relation_size('outbox') / 8192")
    catch_up(ledger)
    return int(blocks)


def test_recovery_downtime_does_not_grow_with_the_number_of_retained_rows(
    own_pipeline: Pipeline, ledger: Relayed, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ten new events are lost, and one that is older than the kept rows. One scan of the table would fail."""
    monkeypatch.setattr(resume_point, "LOOK_BACK_RECORDS", 100)  # so that few rows make a long history
    own_pipeline.sql("ALTER TABLE outbox SET (autovacuum_enabled = off)")
    own_pipeline.sql("ALTER PUBLICATION {publication} DROP TABLE outbox")
    ledger.write(1)
    own_pipeline.sql("ALTER PUBLICATION {publication} ADD TABLE outbox")
    table_blocks = keep_delivered_rows(ledger, 32_000)  # each query reads the BRIN index's last, short range
    lose_slot(own_pipeline)
    ledger.write(10)

    def interrupt() -> None:
        raise KeyboardInterrupt

    with count_reads(ledger.site.database.conninfo, tables="outbox") as reads:
        with after_call(cutover, "wait_for_canary", 1, interrupt):
            assert "11 rows are not in any topic" in own_pipeline.run("recover").err
        own_pipeline.run("connectors", "stop")  # the count ends with the sessions that were opened meanwhile

    print(reads, table_blocks)
    assert reads.blocks < table_blocks
    assert reads.records < 1000
