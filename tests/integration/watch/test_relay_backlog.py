"""A relay's backlog is 0 only if the outbox was read."""

from __future__ import annotations

from psycopg import sql

from outbox_pipeline.servers.state.relay_names import RelayNames
from support.harness import Pipeline


def test_status_shows_the_relay_backlog_as_unknown_if_its_outbox_index_is_missing(
    untouched: Pipeline,
) -> None:
    def oldest_event_seconds() -> object:
        status = untouched.run("--json", "status", "--no-history", "--interval", "0.2", "--wait", "0")
        return status.document()["outbox"]["oldest_event_seconds"]

    assert untouched.run("relay", "--init", "--stripes", "1").code == 0
    assert untouched.run("relay", "--until-empty").code == 0
    assert oldest_event_seconds() == 0

    definition = untouched.site.definition
    names = RelayNames(definition.outbox.table.schema, definition.outbox.table.name, definition.pipeline)
    with untouched.site.admin() as conn:
        conn.execute(sql.SQL("DROP INDEX {}").format(names.qualified(names.index)))
    assert oldest_event_seconds() is None
