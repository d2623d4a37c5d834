"""docs/how-to/change/uninstall.md leaves nothing behind, and `destroy` names what it keeps."""

from __future__ import annotations

import re
from typing import Final

import pytest

from outbox_consumers import inbox_script
from outbox_pipeline.servers.kafka.topic_reader import Reader
from support import pages
from support.chores import deliver, execute, follow, on_kafka, service, write
from support.harness import Pipeline
from support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_apply")]

AUDIT, DESTROY, _ = pages.code("how-to/change/uninstall", "sh")
DROP_INBOX, DROP_BESIDE_OWN_TABLE = pages.code("how-to/change/uninstall", "sql")
IN_POSTGRES: Final = """
    SELECT relname FROM pg_class WHERE relnamespace = 'public'::regnamespace AND relkind <> 'i'
    UNION SELECT proname FROM pg_proc WHERE pronamespace = 'public'::regnamespace
    UNION SELECT tgname FROM pg_trigger WHERE tgname IN ('keep_rows', 'wake_relay')
    UNION SELECT pubname FROM pg_publication
    UNION SELECT slot_name FROM pg_replication_slots WHERE database = current_database()
"""


def left(pipeline: Pipeline) -> set[str]:
    """Ask the servers for everything that is in the database or is named after the pipeline."""
    definition = pipeline.site.definition
    names = {name for (name,) in pipeline.sql(IN_POSTGRES)}
    everybody_s = [name for (name,) in pipeline.sql("SELECT rolname FROM pg_roles")]
    with Reader(definition.kafka) as reader, pipeline.client() as client:
        everybody_s += [*reader.list_topics(re.compile(".+")), *client.names()]
    return names | {name for name in everybody_s if definition.pipeline in name} - {pipeline.site.writer}


def test_destroy_keeps_an_auto_created_topic_that_the_pipeline_config_does_not_list(
    own_pipeline: Pipeline,
) -> None:
    shop, undeclared = own_pipeline, f"{own_pipeline.site.definition.pipeline}.invoice"
    execute(shop, inbox_script(webhooks=True))
    follow(shop, "outboxctl apply\noutboxctl send invoice 1 Sent {}")
    deliver(shop)

    follow(shop, AUDIT)
    printed = follow(shop, DESTROY)
    assert re.search(rf"keep +topic +{undeclared} +kafka.aggregates does not list it", printed)
    assert "of consumers are kept: see docs/how-to/change/uninstall.md" in printed
    execute(shop, DROP_INBOX)
    until(lambda: left(shop) == {undeclared}, "only that topic is left")

    follow(shop.changed(kafka={"aggregates": {"invoice": {}}}), DESTROY)
    until(lambda: not left(shop), "nothing is left")


def test_destroy_removes_nothing_until_the_running_relay_is_stopped(untouched: Pipeline) -> None:
    shop = untouched.changed(connect={"url": "http://127.0.0.1:1"})
    destroy = DESTROY.replace("\n", " --skip connect\n")
    follow(shop, "outboxctl relay --init --stripes 1")
    with service(shop, "relay"):
        delivered = deliver(shop)
        before = left(untouched)
        assert re.search(r"keep +topic .* a relay is running", follow(shop, destroy))
        assert (left(untouched), set(on_kafka(shop))) == (before, set(delivered))

    follow(shop, "outboxctl replay --aggregate-type order --reason test")
    follow(shop, AUDIT)
    follow(shop, destroy)
    until(lambda: not left(untouched), "nothing is left")


def test_uninstalling_keeps_an_outbox_table_owned_by_the_application(own_pipeline: Pipeline) -> None:
    follow(own_pipeline, "outboxctl relay --init --stripes 1")
    write(own_pipeline)
    follow(
        own_pipeline, "outboxctl relay --until-empty\noutboxctl replay --aggregate-type order --reason test"
    )
    execute(own_pipeline, "CREATE TABLE outbox_legacy (id int)")

    printed = follow(own_pipeline.changed(outbox={"columns": {"id": "id"}}), DESTROY)
    assert re.search(r"keep +table +public.outbox_legacy", printed)
    execute(own_pipeline, DROP_BESIDE_OWN_TABLE)
    own = {"outbox", "outbox_position_seq", "outbox_legacy"}
    until(lambda: left(own_pipeline) == own, "only the application's tables are left")
