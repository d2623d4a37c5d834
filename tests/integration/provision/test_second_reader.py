"""A renamed pipeline gets no second slot and connector, which would publish every event twice."""

from __future__ import annotations

import pytest

from outbox_connectors.errors import ExitCode
from outbox_pipeline import live_pipeline, provision
from support.harness import Pipeline, Site

pytestmark = pytest.mark.slow
SLOTS = "SELECT slot_name FROM pg_replication_slots WHERE database = current_database()"


def test_apply_rejects_a_renamed_pipeline_that_would_publish_events_twice(own_pipeline: Pipeline) -> None:
    old, site = own_pipeline.site.definition, own_pipeline.site
    assert own_pipeline.run("apply", "--no-wait").code == ExitCode.OK
    name = f"{old.pipeline}_v2"
    renamed = Pipeline(Site(site.database, {**site.document, "pipeline": name}), own_pipeline.folder)

    assert renamed.plan()[f"connector {name}-outbox"] == "blocked"
    names = {"slot": old.postgres.slot, "publication": old.postgres.publication}
    for variant in (
        renamed,
        renamed.changed(postgres=names),
        renamed.changed(connect={"managed_by": "external"}),
    ):
        refused = variant.run("apply", "--no-wait")
        assert refused.code == ExitCode.REFUSED, refused.err
        assert "publish every event twice" in refused.err
    assert own_pipeline.sql(SLOTS) == [(old.postgres.slot,)]

    elsewhere = renamed.changed(kafka={"topic": f"{name}.{{aggregate_type}}"})
    assert elsewhere.plan()[f"connector {name}-outbox"] == "missing"

    connect = {"connector": old.connect.connector, "topic_prefix": old.connect.topic_prefix}
    kept = renamed.changed(postgres=names, connect=connect)
    assert kept.plan() == {}
    applied = kept.run("apply", "--no-wait")
    assert applied.code == ExitCode.OK, applied.err
    assert own_pipeline.sql(SLOTS) == [(old.postgres.slot,)]


def test_apply_detects_another_pipeline_with_a_custom_publication_name(own_pipeline: Pipeline) -> None:
    first = own_pipeline.changed(postgres={"publication": "events"}, connect={"managed_by": "external"})
    with first.site.admin() as conn:
        provision.apply_postgres(live_pipeline.Pipeline(conn, first.site.definition))

    name = f"{first.site.definition.pipeline}_v2"
    renamed = Site(first.site.database, {**own_pipeline.site.document, "pipeline": name})
    refused = Pipeline(renamed, own_pipeline.folder).run("apply", "--no-wait")
    assert (refused.code, "and publication events of another" in refused.err) == (ExitCode.REFUSED, True)
