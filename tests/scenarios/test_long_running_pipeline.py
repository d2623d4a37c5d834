"""A long-running pipeline: Kafka's own retention is a minute, and `outbox.retention` half of that.

The long form draws faults at random for ten retentions, or for OUTBOX_TEST_RUN_SECONDS. The short form has a
retention of 30 s and four faults. After each, an operator follows the printed steps, and a ledger checks.

The steps of a fault marked `:late` are pasted again after the next fault, and a write-off only then.
"""

from __future__ import annotations

import os
import random
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from math import inf
from pathlib import Path
from unittest import mock

import pytest

from fixtures.stack import TEST_STACK, Stack, in_use, run, running_stack
from local_stack import tuning
from outbox_connectors.errors import ExitCode
from support import long_running_faults
from support.aging_pipeline import AgingPipeline
from support.long_running_faults import FAULTS
from support.long_running_ledger import HEALTHY, Absence
from support.run_length import LONG, SEED, sized
from support.waiting import PATIENCE_SECONDS, until

RETENTION_SECONDS = sized(30, 60)
RUN_SECONDS = float(os.environ.get("OUTBOX_TEST_RUN_SECONDS", 10 * RETENTION_SECONDS))
LATE = ":late"
SHORT = (
    f"rows_skipped_and_deleted{LATE}",
    "rows_skipped",
    "slot_dropped_late_while_the_watch_is_away",
    "topic_deleted",
)
CHOSEN = os.environ.get("OUTBOX_TEST_RUN_FAULTS", "").split()  # to repeat a failure

pytestmark = [pytest.mark.slow, pytest.mark.postgres, pytest.mark.kafka, pytest.mark.connect]


@pytest.fixture(scope="module")
def expiring_stack() -> Iterator[Stack]:
    """A stack of its own, whose broker looks for expired segments every second."""
    name = f"{TEST_STACK}-life"
    with mock.patch.dict(os.environ, {tuning.QUICK_RETENTION: "1"}), in_use(name):
        run(name, "up")
        yield running_stack(name)


def test_recover_reports_events_as_unknown_when_kafka_has_expired_their_records(
    expiring_stack: Stack, tmp_path: Path
) -> None:
    """Nobody has looked so far: there is no checkpoint, and the oldest rows have lost their records."""
    with closing(AgingPipeline(expiring_stack, tmp_path, retention_seconds=20)) as p:
        p.set_up()
        expired = p.write()
        until(lambda: not p.missing(expired), "the delivery")
        until(lambda: p.missing(expired) == expired, "Kafka's retention")
        began = time.monotonic()
        long_running_faults.slot_dropped(p)
        recovered = p.run("--json", "recover", exits=ExitCode.WARNING).document()
        unknown = set(recovered["audit"]["unknown"])
        assert (recovered["published"] + len(unknown), unknown >= set(expired)) == (12, True)
        # On a busy machine, the four newer orders can outlive the retention too, and are then unknown.
        is_late = time.monotonic() - began >= p.retention_seconds
        assert recovered["published"] in ((4, 8) if is_late else (8,))
        p.run("prune", exits=None)
        assert set(expired) <= {event_id for (event_id,) in p.sql("SELECT id::text FROM {table}")}


def next_faults(began: float) -> Iterator[str]:
    if CHOSEN or not LONG:
        yield from CHOSEN or SHORT
        return
    chance = random.Random(SEED)
    deck: list[str] = []
    yield "slot_dropped_late_while_the_watch_is_away"
    while time.time() - began < RUN_SECONDS - 2 * RETENTION_SECONDS:  # time for the last repair
        deck = deck or chance.sample(sorted(FAULTS), len(FAULTS))
        yield deck.pop() + chance.choice(("", LATE))


@pytest.mark.timeout(sized(900, RUN_SECONDS + 10 * PATIENCE_SECONDS))
def test_fixes_suggested_by_status_restore_delivery_while_retention_deletes_old_data(
    expiring_stack: Stack, tmp_path: Path
) -> None:
    repairs: list[tuple[str, float]] = []
    with closing(AgingPipeline(expiring_stack, tmp_path, RETENTION_SECONDS)) as p:
        p.set_up()
        began = time.time()
        try:
            with p.observed(), p.loaded():
                p.start_watch()
                p.repair()
                for name in next_faults(began):
                    repairs.append((name, suffer(p, name.removesuffix(LATE), late=name.endswith(LATE))))
                    assert not any(p.violations().values()), p.violations()
                p.paste_late()
                if LONG and not CHOSEN:
                    time.sleep(max(0.0, began + RUN_SECONDS - time.time()))
                p.repair()
        finally:
            print_figures(p, repairs, time.time() - began)
        assert not any(p.violations().values()), p.violations()
        assert any(fate.row_gone_at for fate in p.ledger.events.values()), "rows were pruned"


def suffer(p: AgingPipeline, name: str, *, late: bool) -> float:
    """Cause a fault and follow the steps. Return the seconds from the end of its cause to healthy."""
    print(f"{time.strftime('%X')} == {name}")
    emergency = Absence(time.time() - 2.0)  # a sample is dated by its beginning
    if FAULTS[name].harmful:
        p.ledger.emergencies.append(emergency)
    FAULTS[name].cause(p)
    caused = time.time()
    p.paste_late()
    if p.repair(late=late):
        for one in p.ledger.emergencies:
            one.end = min(one.end, time.time())
    return time.time() - caused


def print_figures(p: AgingPipeline, repairs: list[tuple[str, float]], seconds: float) -> None:
    ledger = p.ledger
    fates = ledger.events.values()
    late = sum(any(10 < gap.end - gap.start < inf for gap in fate.absences) for fate in fates)
    verdicts = Counter(status["verdict"] for status in ledger.statuses)
    times = sorted(seconds for _, seconds in repairs) or [0.0]
    lines = {
        "life": f"{seconds:.0f} s, {seconds / RETENTION_SECONDS:.1f} retentions, seed {SEED}",
        "events": f"{len(fates):,} written, {sum(bool(fate.row_gone_at) for fate in fates):,} pruned, "
        f"{late:,} absent for over 10 s and then delivered, {len(ledger.given_up):,} undelivered ones "
        f"written off, {len(ledger.absent(before=time.time() - 10)):,} still absent",
        "faults": f"{len(repairs)}: {dict(Counter(name for name, _ in repairs))}",
        "back to healthy": f"median {times[len(times) // 2]:.0f} s, longest {times[-1]:.0f} s",
        "steps followed": dict(p.steps),
        "verdicts judged": f"{verdicts.total():,}, {sum(verdicts[key] for key in HEALTHY):,} healthy: "
        f"{dict(verdicts)}",
        **{rule: len(breaches) for rule, breaches in ledger.violations().items()},
    }
    print("".join(f"\n{name}: {value}" for name, value in lines.items()))
