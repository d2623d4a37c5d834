"""A harmful situation and the most similar harmless one get different verdicts, or both a warning."""

from __future__ import annotations

import pytest

from outbox_connectors.findings import Severity
from outbox_pipeline.watch.rules import declared
from support.verdict_pairs import PAIRS, Pair
from support.watch_samples import verdict


@pytest.mark.parametrize("pair", PAIRS, ids=lambda pair: pair.name)
def test_watch_distinguishes_harmful_situations_from_similar_harmless_ones(pair: Pair) -> None:
    answers = [verdict(*samples, thresholds=pair.thresholds) for samples in (pair.harmful, pair.harmless)]
    found = [f"{answer.severity.value} {answer.key}" for answer in answers]
    assert found == [pair.harmful_verdict, pair.harmless_verdict], [answer.cause for answer in answers]


def test_every_critical_status_diagnosis_is_tested_against_a_similar_harmless_case() -> None:
    critical = {key for key, kind in declared().items() if kind.severity is Severity.CRITICAL}
    assert critical <= {pair.harmful_verdict.removeprefix("critical ") for pair in PAIRS}
