"""What the watch says while the relay publishes, from samples made by hand."""

from __future__ import annotations

from dataclasses import replace

import pytest

from outbox_connectors.findings import Severity
from outbox_pipeline.servers.state.publisher import Why
from outbox_pipeline.watch.estimates.facts import facts_of
from outbox_pipeline.watch.output import stages
from outbox_pipeline.watch.sources.sample import RelaySample, Sample, StoredPublisher
from outbox_pipeline.watch.thresholds import Thresholds
from support.watch_samples import (
    CONNECT,
    CONNECT_GONE,
    HEALTHY,
    KAFKA,
    KAFKA_GONE,
    NAMES,
    NOW,
    POSTGRES_GONE,
    RELAY,
    history_of,
    later,
    outranked,
    relayed,
    verdict,
    with_connect,
    with_postgres,
    with_server,
)


def with_relay(sample: Sample, relay: RelaySample) -> Sample:
    return with_postgres(sample, relay=relay)


def stored(publisher: str, why: Why) -> RelaySample:
    return replace(
        RELAY, workers=0, held=frozenset(), stored=StoredPublisher(publisher, why, NOW, NAMES.slot)
    )


def test_a_relay_that_keeps_up_is_healthy_without_slot_or_connector_findings() -> None:
    answer = verdict(relayed(HEALTHY, oldest_seconds=0.2, oldest_free_seconds=0.2))
    assert (answer.key, answer.severity, answer.findings) == ("healthy", Severity.OK, ())
    assert "the relay is publishing" in dict(answer.details)["traffic"]
    assert not answer.notes


def test_a_kafka_connect_outage_is_ignored_for_a_relay_pipeline() -> None:
    answer = verdict(replace(relayed(HEALTHY), connect=CONNECT_GONE))
    assert (answer.key, answer.unreachable) == ("healthy", ())


def test_status_reports_a_relay_without_new_events_as_idle() -> None:
    samples = [relayed(later(HEALTHY, second)) for second in range(0, 400, 40)]
    answer = verdict(*samples)
    assert (answer.key, answer.severity) == ("idle", Severity.OK)


def test_a_stopped_relay_is_a_warning_and_becomes_critical_when_events_wait_long() -> None:
    gone = relayed(
        later(HEALTHY, 2), workers=0, held=frozenset(), oldest_seconds=5.0, oldest_free_seconds=5.0
    )
    assert verdict(relayed(HEALTHY), gone).key == "healthy"
    assert verdict(gone).key == "relay_not_running"
    answer = verdict(relayed(HEALTHY), gone, later(gone, 2))
    assert (answer.key, answer.severity) == ("relay_not_running", Severity.WARNING)
    assert str(answer.next_step).startswith("outboxctl relay")
    late = with_relay(gone, replace(RELAY, workers=0, held=frozenset(), oldest_free_seconds=301.0))
    assert verdict(late).severity is Severity.CRITICAL


def test_relay_is_detected_from_its_workers_when_the_publisher_table_is_unreadable() -> None:
    hidden = replace(
        RELAY,
        stored=None,
        stripes=None,
        dead_letters=None,
        backlog_known=False,
        unreadable=("outbox_publisher",),
    )
    answer = verdict(with_relay(relayed(HEALTHY), hidden))
    assert answer.key == "healthy"
    assert dict(answer.details)["backlog"].startswith("unknown")
    nobody = replace(hidden, workers=0)
    assert verdict(with_relay(relayed(HEALTHY), nobody)).key == "slot_missing"


def test_a_relay_that_has_never_run_is_critical_with_advice_to_start_it() -> None:
    answer = verdict(with_relay(relayed(HEALTHY), replace(RELAY, stored=None, workers=0, held=frozenset())))
    assert answer.severity is Severity.CRITICAL
    assert answer.next_step is not None
    assert answer.next_step.command_lines == ("outboxctl relay",)


def test_a_share_of_the_outbox_left_without_a_relay_worker_is_reported() -> None:
    held = frozenset(range(6))
    assert verdict(relayed(HEALTHY, held=held)).key == "healthy"
    past = [relayed(later(HEALTHY, second), held=held) for second in range(0, 21, 5)]
    answer = verdict(relayed(HEALTHY), *past)
    assert answer.key == "relay_stripe_unowned"
    assert "2 of 8 stripes" in answer.cause
    waits = relayed(HEALTHY, held=held, oldest_free_seconds=20.0)
    assert verdict(waits).key == "relay_stripe_unowned"
    single = verdict(relayed(HEALTHY, held=frozenset(range(7)), workers=1, oldest_free_seconds=20.0))
    assert single.cause.startswith(
        "some events are not being published, because 1 of 8 stripes has no worker"
    )


def test_a_lagging_relay_is_reported_with_the_cause() -> None:
    late = relayed(HEALTHY, oldest_seconds=70.0, oldest_free_seconds=70.0)
    answer = verdict(late)
    assert (answer.key, answer.severity) == ("relay_behind", Severity.WARNING)
    assert "no records are reaching Kafka" in answer.cause
    very = relayed(HEALTHY, oldest_seconds=400.0, oldest_free_seconds=400.0)
    assert verdict(very).severity is Severity.CRITICAL
    missing = replace(late, kafka=replace(KAFKA, missing_topics=("outbox.event.order",)))
    assert "topic outbox.event.order does not exist" in verdict(missing).cause


def test_events_blocked_by_a_dead_letter_are_not_reported_as_relay_lag() -> None:
    blocked = relayed(HEALTHY, dead_letters=1, blocking=1, oldest_seconds=900.0, oldest_free_seconds=None)
    answer = verdict(blocked)
    assert (answer.key, answer.severity) == ("relay_dead_letters", Severity.WARNING)
    assert "same aggregates are blocked" in answer.cause
    assert outranked(answer) == set()


def test_relay_dead_letters_are_still_reported_after_switching_to_the_connector() -> None:
    left = replace(stored("cdc", Why.SWITCH_TO_CDC), dead_letters=3)
    answer = verdict(with_relay(HEALTHY, left))
    assert answer.key == "relay_dead_letters"
    assert any(stage.kind == "relay" for stage in shown(with_relay(HEALTHY, left)))
    assert verdict(with_relay(HEALTHY, stored("cdc", Why.SWITCH_TO_CDC))).key == "healthy"


def test_kafka_outage_message_for_a_relay_does_not_mention_the_connector() -> None:
    answer = verdict(replace(relayed(HEALTHY), kafka=KAFKA_GONE))
    assert answer.key == "kafka_unreachable"
    assert "connector" not in answer.cause + str(answer.next_step)


def test_a_postgres_outage_causes_no_connector_findings_for_a_relay_pipeline() -> None:
    gone = replace(relayed(later(HEALTHY, 5)), postgres=POSTGRES_GONE)
    answer = verdict(relayed(HEALTHY), gone)
    assert answer.key == "postgres_unreachable"
    assert outranked(answer) == set()


@pytest.mark.parametrize(
    ("relay", "slot", "step"),
    [
        (replace(stored("cdc", Why.SWITCH_TO_CDC), switch_begun=True), True, "outboxctl switch --to cdc"),
        (stored("cdc", Why.SWITCH_TO_RELAY), False, "outboxctl switch --to relay"),
    ],
)
def test_an_interrupted_publisher_switch_is_critical_with_a_command_to_finish_it(
    relay: RelaySample, slot: bool, step: str
) -> None:
    sample = with_relay(HEALTHY if slot else relayed(HEALTHY), relay)
    answer = verdict(with_connect(sample, state="STOPPED", tasks=()))
    assert (answer.key, answer.severity) == ("switch_unfinished", Severity.CRITICAL)
    assert answer.next_step.command_line == step
    assert not outranked(answer) & {"slot_missing", "connector_stopped", "connector_down"}


def test_a_publisher_switch_in_progress_is_reported_as_ok() -> None:
    running = replace(stored("relay", Why.SWITCH_TO_RELAY), switching=True, switch_begun=True)
    for sample in (relayed(HEALTHY), HEALTHY):
        answer = verdict(with_connect(with_relay(sample, running), state="STOPPED", tasks=()))
        assert (answer.key, answer.severity) == ("switch_unfinished", Severity.OK)


@pytest.mark.parametrize("why", [Why.SWITCH_TO_RELAY, Why.SLOT_SEEN])
def test_a_slot_that_appears_while_the_relay_publishes_is_reported_as_a_second_publisher(why: Why) -> None:
    relay = stored("relay" if why == Why.SWITCH_TO_RELAY else "cdc", why)
    answer = verdict(with_connect(with_relay(HEALTHY, relay), state="STOPPED", tasks=()))
    assert answer.key == "two_publishers"
    assert str(answer.next_step).startswith("outboxctl switch --to relay")
    assert "connector_stopped" not in outranked(answer)


def test_a_connector_running_alongside_the_relay_is_critical_with_advice_to_stop_it() -> None:
    answer = verdict(with_connect(relayed(HEALTHY), state="RUNNING", tasks=CONNECT.tasks))
    assert (answer.key, answer.severity) == ("two_publishers", Severity.CRITICAL)
    assert answer.next_step.command_line == "outboxctl connectors stop"


def test_missing_relay_workers_are_not_reported_on_a_standby() -> None:
    standby = with_server(relayed(HEALTHY, workers=0, held=frozenset()), in_recovery=True)
    answer = verdict(standby)
    assert (answer.key, answer.findings) == ("unverified", ())


def shown(sample: Sample) -> list[stages.Stage]:
    return stages.tree(facts_of(history_of([sample]), sample, Thresholds()))


def test_pipeline_tree_shows_the_relay_instead_of_slot_and_connector() -> None:
    kinds = [stage.kind for stage in shown(relayed(HEALTHY, oldest_seconds=3.0))]
    assert kinds[:2] == ["table", "relay"]
    assert not {"slot", "connector"} & set(kinds)
    relay = next(stage for stage in shown(relayed(HEALTHY, oldest_seconds=3.0)) if stage.kind == "relay")
    assert (relay.state, relay.numbers) == ("2 workers", "8 of 8 stripes owned, oldest unpublished 3 s")
