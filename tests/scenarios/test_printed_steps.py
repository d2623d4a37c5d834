"""Every verdict in every mode: cause it, paste what `status` prints until it is ok, and compare the ids.

The cases are in `support.printed_step_cases`. The slow tier plays some of those about a loss, in one mode
each; OUTBOX_LONG=1 plays all.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing

import pytest

from fixtures.stack import Stack
from outbox_pipeline.watch.rules import Setup, declared, rules_in
from support.delivery_step_cases import CASES
from support.fault_causes import TESTS
from support.operated_pipeline import Mode, OperatedPipeline
from support.printed_step_cases import ALL, CAPTURED, RELAYED, SHARDABLE, StepCase
from support.run_length import LONG
from support.waiting import until

WITHOUT_A_STEP = {
    "other_database",
    "recovery_running",
    "snapshot_running",
    "catching_up",
    "unverified",
    "verifying",
    "healthy",
    "idle",
}
ABOUT_A_LOSS = {
    "events_missing",
    "events_unknown",
    "records_expired",
    "slot_lost",
    "slot_missing",
    "table_not_published",
    "transaction_hanging",
}
# These need other servers or programs, and their steps are the same in every mode.
FOLLOWED_ELSEWHERE = {
    "rabbitmq_unreachable": "test_the_relay_resends_messages_that_rabbitmq_did_not_confirm",
    "rabbitmq_blocked": "test_the_relay_keeps_rows_in_the_outbox_until_a_rabbitmq_memory_alarm_ends",
    "exchange_unwritable": "test_the_relay_waits_while_the_rabbitmq_permission_or_exchange_is_missing",
    "events_unroutable": "test_unroutable_rabbitmq_events_are_dead_letters_until_a_queue_is_bound",
}


def modes_of(verdict: str) -> set[Mode]:
    """Return the modes in which a rule can give this verdict."""
    if verdict == "shards_differ":  # an adopted connector is refused a second slot
        return set(SHARDABLE)
    if verdict == "maintenance_overdue":  # the owner of an adopted outbox may remove rows in another way
        return {*SHARDABLE, *RELAYED}
    captured, relayed = (verdict in dict(rules_in(setup)) for setup in (Setup.OUTBOX, Setup.RELAY))
    assert captured or relayed
    return {*(CAPTURED if captured else ()), *(RELAYED if relayed else ())}


@pytest.mark.parametrize("verdict", sorted(set(declared()) - WITHOUT_A_STEP))
def test_every_fix_that_status_suggests_has_a_test_case_in_every_pipeline_mode(verdict: str) -> None:
    if verdict in FOLLOWED_ELSEWHERE:
        source = (TESTS / "integration/rabbitmq/test_confirms.py").read_text()
        test = FOLLOWED_ELSEWHERE[verdict]
        assert verdict in source.partition(f"def {test}(")[2].partition("\ndef ")[0]
        return
    played = {mode for case in CASES if case.verdict == verdict for mode in case.modes}
    assert modes_of(verdict) - played == set()


class SharedPipeline:
    """One pipeline at a time, which the cases of a mode share."""

    def __init__(self, stack: Stack, folders: pytest.TempPathFactory) -> None:
        self._stack, self._folders = stack, folders
        self._pipeline: OperatedPipeline | None = None

    def get(self, mode: Mode) -> OperatedPipeline:
        if self._pipeline is None or self._pipeline.mode is not mode:
            self.close()
            self._pipeline = OperatedPipeline(self._stack, self._folders.mktemp("steps"), mode)
            self._pipeline.set_up()
        return self._pipeline

    def close(self) -> None:
        pipeline, self._pipeline = self._pipeline, None
        if pipeline is not None:
            pipeline.close()


@pytest.fixture(scope="module")
def shared(stack: Stack, tmp_path_factory: pytest.TempPathFactory) -> Iterator[SharedPipeline]:
    with closing(SharedPipeline(stack, tmp_path_factory)) as pipelines:
        yield pipelines


@pytest.fixture
def pipeline(
    shared: SharedPipeline, mode: Mode, case: StepCase, request: pytest.FixtureRequest
) -> Iterator[OperatedPipeline]:
    """The mode's pipeline. It is replaced after a case that failed, or that changed its mode."""
    failures, fit = request.session.testsfailed, False
    try:
        yield shared.get(mode)
        fit = not case.last and request.session.testsfailed == failures
    finally:
        if not fit:
            shared.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "case"),
    [
        pytest.param(
            mode,
            case,
            id=f"{mode}-{case.verdict}-{case.play.__name__}",
            marks=() if case.verdict in ABOUT_A_LOSS else pytest.mark.soak,
        )
        for mode in ALL
        for case in CASES
        if mode in case.modes and (LONG or mode is case.always)
    ],
)
def test_running_the_fix_printed_by_status_resolves_the_problem(
    pipeline: OperatedPipeline, mode: Mode, case: StepCase
) -> None:
    followed = []

    def follow(during: Callable[[], object] = lambda: None) -> str:
        step = pipeline.await_verdict(case.verdict, during)["next_step"]
        assert step["advice"]
        assert "outboxctl " not in step["advice"]
        assert step["commands"] or case.person, "without a command, the case must say what the person does"
        followed.append(step)
        return pipeline.paste(step["commands"])

    with pipeline.case():
        pipeline.write()
        pipeline.follow_until_ok()
        case.play(pipeline, follow)
        assert followed
        pipeline.follow_until_ok()
        pipeline.write()
    written = list(pipeline.written)
    until(lambda: not pipeline.missing(written[-4:]), "the last event of each aggregate")
    assert pipeline.missing(written) == []
    if mode is Mode.RELAY and not case.last:
        kept = pipeline.sql("SELECT id::text FROM {table} UNION ALL SELECT id::text FROM {table}_history")
        assert set(written) - {event_id for (event_id,) in kept} == set(), "the relay archives as before"
