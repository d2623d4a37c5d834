"""While delivery pauses for a switch, as much is read beside many kept rows as beside few."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Final

import pytest

from outbox_pipeline import live_pipeline
from outbox_pipeline.auditing import audit
from outbox_pipeline.switching import switch
from programs.switch_killed_at import after_call
from support.harness import Pipeline
from support.read_counts import ReadCounts, count_reads
from support.waiting import PATIENCE_SECONDS

pytestmark = pytest.mark.slow

FEW, MANY = 15_000, 60_000
IN_FLIGHT: Final = 50


def write(pipeline: Pipeline, count: int, *, hours_ago: int = 0) -> None:
    with pipeline.site.admin() as conn:
        conn.execute(
            "INSERT INTO public.outbox"
            " (id, aggregate_type, aggregate_id, event_type, event_version, occurred_at, payload)"
            " SELECT gen_random_uuid(), 'order', n::text, 'Placed', 1, now() - %s * interval '1 h',"
            " to_jsonb(repeat('x', 500)) FROM generate_series(1, %s) AS n",
            (hours_ago, count),
        )
        # Otherwise the session would report its blocks when it has ended, which may be during a count.
        conn.execute("SELECT pg_stat_force_next_flush()")
        conn.execute("SELECT")


def run(pipeline: Pipeline, *arguments: str) -> None:
    answer = pipeline.run(*arguments)
    assert answer.code == 0, answer.out + answer.err


def assert_delivered_once(pipeline: Pipeline) -> None:
    with pipeline.site.admin() as conn:
        report = audit.audit(
            live_pipeline.Pipeline(conn, pipeline.site.definition), settle_seconds=PATIENCE_SECONDS
        )
    assert (report.missing, report.duplicated, report.delivered) == (0, 0, report.written)


def count_pause(
    pipeline: Pipeline,
    command: Callable[[live_pipeline.Pipeline], object],
    begins_after: tuple[object, str],
    in_flight: int = 0,
) -> ReadCounts:
    """Run a command, and count what it reads after the call with which its pause begins."""
    site, counted = pipeline.site, []
    with site.admin() as conn, pipeline.client() as client, ExitStack() as pause:

        def begin() -> None:
            write(pipeline, in_flight)
            counted.append(pause.enter_context(count_reads(site.database.conninfo, conn, tables="outbox%")))

        with after_call(*begins_after, 1, begin):
            command(live_pipeline.Pipeline(conn, site.definition, print, lambda: client))
    print(begins_after[1], counted[0])
    return counted[0]


def there_and_back(pipeline: Pipeline, kept: int) -> list[ReadCounts]:
    write(pipeline, kept, hours_ago=1)
    assert_delivered_once(pipeline)

    # The connector publishes some rows after the first sweep, and leaves others to the relay.
    with after_call(switch, "_archive_while_connector_runs", 1, lambda: write(pipeline, IN_FLIGHT)):
        to_relay = count_pause(pipeline, switch.move_to_relay, (switch, "detach"), IN_FLIGHT)
    run(pipeline, "relay", "--until-empty")
    to_cdc = count_pause(pipeline, switch.move_to_cdc, (switch, "_read_cutover"), IN_FLIGHT)
    assert_delivered_once(pipeline)
    return [to_relay, to_cdc]


def test_publisher_switch_downtime_does_not_grow_with_the_number_of_retained_rows(
    own_pipeline: Pipeline,
) -> None:
    run(own_pipeline, "apply", "--no-wait")
    run(own_pipeline, "relay", "--init", "--stripes", "2")
    own_pipeline.sql("ALTER TABLE outbox SET (autovacuum_enabled = false)")
    own_pipeline.sql("ALTER TABLE outbox_history_default SET (autovacuum_enabled = false)")

    for few, many in zip(there_and_back(own_pipeline, FEW), there_and_back(own_pipeline, MANY), strict=True):
        assert many.blocks < 1.5 * few.blocks
        assert many.records < FEW


def test_the_relay_does_not_wait_for_a_heartbeat_of_the_stopped_connector(own_pipeline: Pipeline) -> None:
    """To tell a copy from the original, a relay waits for one interval if the last heartbeat is recent."""
    pipeline = own_pipeline.changed(watch={"heartbeat_interval": "1h"})
    run(pipeline, "apply")  # its canary is a heartbeat
    run(pipeline, "relay", "--init", "--stripes", "2")
    run(pipeline, "switch", "--to", "relay")

    with pipeline.start("relay", "--until-empty") as relay:
        try:
            _, errors = relay.communicate(timeout=PATIENCE_SECONDS)
        finally:
            relay.kill()
    assert relay.returncode == 0, errors
