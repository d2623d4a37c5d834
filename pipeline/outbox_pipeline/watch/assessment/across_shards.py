"""Combine the assessments of a pipeline's shards into one verdict, determined by the worst shard."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from outbox_connectors.findings import Finding, Severity
from outbox_connectors.shared.service import background_thread
from outbox_pipeline.watch.assessment.assess import Assessment
from outbox_pipeline.watch.rules import Setup, declared
from outbox_pipeline.watch.verdict import Verdict, rank


def assess_all(shards: Sequence[Callable[[], Assessment]]) -> Assessment:
    """Assess all shards concurrently and combine the results.

    The first shard is assessed in the calling thread.
    """
    others = [background_thread.start(assess) for assess in shards[1:]]
    return combine([shards[0](), *(other.result() for other in others)])


def combine(answers: Sequence[Assessment]) -> Assessment:
    """Merge the assessments of a pipeline's shards into one. Performs no I/O.

    The worst shard supplies the verdict, and the findings of the other shards are added to it. If a finding
    affects only some shards, its message begins with the numbers of those shards.
    """
    if len(answers) == 1:
        return answers[0]
    ranked = sorted(answers, key=lambda one: _urgency(one.verdict.all_findings[0]))
    verdicts = tuple(one.verdict for one in answers)
    first, *others = (found for one in ranked for found in one.verdict.all_findings)
    named = {first.code: _named(first, verdicts)}
    for found in sorted(others, key=_urgency):
        if found.severity is not Severity.OK and found.code not in named:
            named[found.code] = _named(found, verdicts)
    verdict = replace(
        ranked[0].verdict,
        cause=named.pop(first.code).cause,
        findings=tuple(named.values()),
        unseen=tuple({unseen.source: unseen for one in verdicts for unseen in one.unseen}.values()),
        notes=tuple(dict.fromkeys(note for one in verdicts for note in one.notes)),
        shards=verdicts,
    )
    return replace(ranked[0], verdict=verdict, shards=tuple(answers))


def _urgency(found: Finding) -> tuple[int, int]:
    kind = declared()[found.code]
    return -rank(found.severity), -1 if kind.setups is Setup.RELAY else kind.precedence  # a relay serves all


def _named(found: Finding, verdicts: Sequence[Verdict]) -> Finding:
    """Prefix a finding's cause with the numbers of the affected shards, unless all shards are affected."""
    numbers = [
        str(number)
        for number, verdict in enumerate(verdicts, 1)
        if any(one.code == found.code for one in verdict.all_findings)
    ]
    if len(numbers) == len(verdicts):
        return found
    noun = "shard" if len(numbers) == 1 else "shards"
    return replace(found, cause=f"{noun} {', '.join(numbers)} of {len(verdicts)}: {found.cause}")
