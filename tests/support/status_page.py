"""Render the watch's page for a current assessment."""

from __future__ import annotations

from collections.abc import Sequence

from outbox_pipeline.watch.assessment import Assessment, VerdictChange
from outbox_pipeline.watch.output import page
from outbox_pipeline.watch.output.snapshot import Snapshot


def fragment_of(answer: Assessment, changes: Sequence[VerdictChange] = ()) -> str:
    return page.fragment(Snapshot(answer.facts.names.pipeline, answer, changes), page.PageOptions())


def page_of(answer: Assessment) -> str:
    return page.page(Snapshot(answer.facts.names.pipeline, answer), page.PageOptions())
