"""Verdicts where the stored offset is not known: without Connect's REST API, or on a worker before 3.5."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from outbox_pipeline.watch.sources.sample import Sample
from support.watch_samples import (
    HEALTHY,
    NOW,
    growing,
    verdict,
    with_connect,
    with_postgres,
    with_reconciliation,
)


def external(sample: Sample) -> Sample:
    names = replace(sample.names, target=replace(sample.names.target, external=True))
    return replace(sample, names=names, connect=None)


def old_worker(sample: Sample) -> Sample:
    return with_connect(sample, offset_lsn=None, offset_type=None, offset_known=False)


Setup = Callable[[Sample], Sample]
pytestmark = pytest.mark.parametrize("setup", [external, old_worker])


def test_pipeline_can_be_healthy_without_access_to_the_stored_offset(setup: Setup) -> None:
    answer = verdict(setup(HEALTHY))
    assert (answer.key, answer.unreachable) == ("healthy", ())


def test_recover_is_suggested_for_a_missing_slot_when_the_stored_offset_is_unknown(setup: Setup) -> None:
    answer = verdict(setup(with_postgres(HEALTHY, slots=())))
    assert (answer.key, answer.next_step.command_lines) == ("slot_missing", ("outboxctl recover",))


def test_stalled_delivery_is_detected_from_topics_when_the_stored_offset_is_unknown(setup: Setup) -> None:
    samples = [setup(sample) for sample in growing(200)]
    found = [with_reconciliation(sample, compared_until=NOW + sample.at - HEALTHY.at) for sample in samples]
    not_found = [with_reconciliation(sample, compared_until=NOW) for sample in samples]
    assert verdict(*found).key != "kafka_not_acking"
    assert verdict(*not_found).key == "kafka_not_acking"
