"""A table that an earlier release created is reported, and does not keep `recover` from running."""

from __future__ import annotations

import pytest

from support.chores import follow, on_kafka, write
from support.harness import Pipeline
from support.lost_slot import lose_slot

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_apply")]


def test_recover_works_even_if_the_table_that_records_possible_event_loss_is_outdated(
    own_pipeline: Pipeline,
) -> None:
    pipeline, site = own_pipeline, own_pipeline.site
    follow(pipeline, "outboxctl apply")
    pipeline.sql("ALTER TABLE outbox_gap DROP COLUMN event_ids")

    assert pipeline.plan() == {"table public.outbox_gap": "different"}
    assert "table public.outbox_gap is out of date" in pipeline.run("doctor").out
    follow(pipeline, "outboxctl apply --no-wait")
    assert pipeline.plan() == {}

    # Somebody who has skipped that step can still recover.
    pipeline.sql("ALTER TABLE outbox_gap DROP COLUMN event_ids")
    follow(pipeline, "outboxctl connectors stop")
    ids = write(pipeline)
    lose_slot(site.database, site.definition.postgres.slot)
    follow(pipeline, "outboxctl recover")
    assert set(ids) <= set(on_kafka(pipeline))
