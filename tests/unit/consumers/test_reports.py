"""What consumers elsewhere were reported to do wrong, and which tests show that ours does not.

Each line is one report, or several of the same kind, and where it can be read; behind it the tests that
reproduce it, as path::test, below tests/. This file only makes sure that they are there.
"""

from __future__ import annotations

import ast
from functools import cache
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[2]

REPORTS: dict[str, tuple[str, ...]] = {
    "offsets committed before the work is done (FastStream #2610)": (
        "unit/consumers/test_settings::test_unsafe_kafka_consumer_settings_are_rejected_with_the_reason",
        "integration/consumer/test_testing_helpers::test_killing_a_consumer_after_any_step_neither_loses_nor_duplicates_events",
    ),
    "a failed message overtaken by the next one's offset (FastStream #2618, confluent-kafka-go #1179)": (
        "integration/consumer/test_exactly_once::test_a_failing_event_is_retried_and_holds_up_only_its_partition",
        "integration/consumer/test_failures::test_consumer_stopped_by_a_failing_event_resumes_at_that_event_after_a_restart",
    ),
    "only the last message's partition committed (steveo #1054)": (
        "integration/consumer/test_exactly_once::test_a_restarted_consumer_does_not_reread_events_that_it_has_handled",
        "integration/consumer/test_group::test_sigterm_finishes_the_current_transaction_and_commits_its_offsets",
    ),
    "double processing after a scale-up (Faust #502, kafka-pixy #62)": (
        "integration/consumer/test_group::test_eager_rebalances_do_not_lose_or_duplicate_events",
        "acceptance/test_consumer_storm::test_random_consumer_failures_do_not_lose_duplicate_or_reorder_events",
    ),
    "finished work thrown away on revoke (PostHog #80897)": (
        "integration/consumer/test_group::test_offsets_are_committed_when_partitions_are_revoked",
    ),
    "a refused commit kills the consumer (Logprep #386, dotnet #1861)": (
        "unit/consumers/test_source::test_a_rejected_offset_commit_is_counted_and_does_not_raise",
    ),
    "auto.offset.reset=latest skips what came before the assignment (confluent-kafka-python #1329)": (
        "unit/consumers/test_settings::test_unsafe_kafka_consumer_settings_are_rejected_with_the_reason",
        "integration/consumer/test_offsets::test_consumer_starting_at_latest_reads_partitions_added_later_from_the_beginning",
    ),
    "stuck for ever after max.poll.interval.ms (confluent-kafka-python #629, #552)": (
        "integration/consumer/test_group::test_a_handler_that_exceeds_the_max_poll_interval_loses_no_event",
        "integration/consumer/test_health::test_a_hanging_handler_makes_the_consumer_unhealthy",
    ),
    "an exception in a callback or signal handler skips messages (confluent-kafka-python #729, #150)": (
        "integration/consumer/test_group::test_an_exception_in_a_kafka_client_callback_does_not_skip_events",
        "unit/consumers/test_settings::test_exceptions_in_kafka_callbacks_are_logged_instead_of_raised",
    ),
    "memory grows with the backlog (confluent-kafka-python #759)": (
        "unit/consumers/test_settings::test_consumer_gets_safe_default_kafka_settings",
    ),
    "paused partitions stay mute after a rebalance (librdkafka #5111, reactor-kafka #432)": (
        "integration/consumer/test_lost_partitions::test_consumer_resumes_a_paused_partition_that_was_revoked_and_assigned_again",
    ),
    "one duplicate freezes its partition or blames the wrong row (Wolverine #2639)": (
        "integration/consumer/test_concurrency::test_when_two_consumers_handle_the_same_event_the_slower_one_is_rolled_back",
        "integration/consumer/test_exactly_once::test_consumer_skips_duplicate_events_within_a_batch_and_across_batches",
    ),
    "inbox and effect in two transactions (Wolverine #1677)": (
        "integration/consumer/test_testing_helpers::test_killing_a_consumer_after_any_step_neither_loses_nor_duplicates_events",
        "integration/consumer/test_transactions::test_a_handler_cannot_end_the_transaction",
    ),
    "a second subscriber starves behind the first one's ids (MassTransit #3543)": (
        "integration/consumer/test_exactly_once::test_two_consumers_of_one_database_each_handle_every_event",
    ),
    "a failed message remembered as handled (motorway #46)": (
        "integration/consumer/test_inbox_claim::test_a_rolled_back_claim_can_be_claimed_again",
        "integration/consumer/test_failures::test_a_failing_event_causes_other_events_to_be_rerun_only_in_a_batch_handler",
    ),
    "a stale batch goes on after a rebalance (kafkajs #1764, #1097)": (
        "acceptance/test_consumer_storm::test_random_consumer_failures_do_not_lose_duplicate_or_reorder_events",
        "integration/consumer/test_transactions::test_the_idle_timeout_lets_another_consumer_take_over_from_a_frozen_one",
    ),
    "a poison payload loops for ever (aiokafka #744, confluent-kafka-python #1572)": (
        "integration/consumer/test_exactly_once::test_consumer_rejects_a_payload_that_is_not_json_without_retrying_it",
        "integration/consumer/test_process_crashes::test_an_event_that_crashes_the_process_becomes_a_dead_letter",
    ),
    "a dead letter lost while its offset is committed (agent-kernel #630, outboxx #110)": (
        "integration/consumer/test_failures::test_an_event_is_retried_until_it_can_be_copied_to_the_dead_letter_topic",
    ),
    "deadlocks between batches (latitude #3463, basic-memory #1208)": (
        "integration/consumer/test_inbox_claim::test_concurrent_claim_calls_with_overlapping_event_ids_never_deadlock",
        "integration/consumer/test_transactions::test_two_consumers_fed_the_same_events_in_opposite_order_never_deadlock",
        "integration/consumer/test_transactions::test_a_deadlock_between_handlers_is_retried",
    ),
    "the inbox grows without end, or its clean-up blocks it (Eventuate #46, Wolverine #3116)": (
        "integration/consumer/test_inbox_retention::test_inbox_maintain_creates_future_partitions_and_drops_expired_ones",
        "integration/consumer/test_inbox_retention::test_inbox_maintenance_gives_up_when_another_transaction_locks_the_table",
    ),
    "a transaction held open while waiting for a retry (MassTransit #4299)": (
        "integration/consumer/test_lost_partitions::test_consumer_keeps_no_transaction_open_while_waiting_to_retry_an_event",
    ),
    "records of aborted Kafka transactions handled (Faust #323, alpakka #1038)": (
        "integration/consumer/test_group::test_consumer_ignores_records_of_an_aborted_kafka_transaction",
    ),
    "a COMMIT that was a ROLLBACK (pg8000 #36, pgo #131)": (
        "integration/consumer/test_checked_commit::test_a_handler_attempt_fails_if_its_commit_is_turned_into_a_rollback",
        "integration/consumer/test_transactions::test_an_event_is_retried_if_its_handler_swallows_a_database_error",
        "integration/consumer/test_transactions::test_a_database_error_swallowed_in_psycopg_pipeline_mode_causes_a_retry",
    ),
    "close() hangs when the broker is gone (confluent-kafka-python #1667)": (
        "acceptance/test_consumer_storm::test_random_consumer_failures_do_not_lose_duplicate_or_reorder_events",
    ),
}


@cache
def names_in(name: str) -> frozenset[str]:
    """Read the names of the tests in a file."""
    tree = ast.parse((TESTS / f"{name}.py").read_text())
    return frozenset(node.name for node in tree.body if isinstance(node, ast.FunctionDef))


@pytest.mark.parametrize("report", REPORTS)
def test_regression_tests_for_bugs_reported_in_other_consumers_exist(report: str) -> None:
    for reference in REPORTS[report]:
        name, _, test = reference.partition("::")
        assert test in names_in(name), reference
