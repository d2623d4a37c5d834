"""The relay publishes outbox rows without Kafka Connect. Its records are byte-identical to Debezium's.

    from outbox_pipeline import relay

    relay.run(definition, relay.RelaySettings(workers=4), on_progress=print, stop=threading.Event())

The relay preserves the order of each aggregate's events. Each aggregate is hashed to a stripe, and one worker
publishes the stripe's rows in `position` order. This is the commit order if only one transaction at a time
writes to an aggregate, for example because of a row lock or a version check. If concurrent transactions write
to one aggregate, the order of their events is undefined, as it is with Debezium.

Delivery is at least once, and the ordering guarantee applies to the first delivery of each event.

A broker's confirmation is not proof of delivery, so published rows are moved to a history table
unless `outbox.rows` is `deleted`. `run` does not prune that table: see `maintenance.relay_maintenance`.
"""

from __future__ import annotations

from dataclasses import replace
from threading import Event
from typing import TYPE_CHECKING

import psycopg

from outbox_connectors.definition import Definition
from outbox_connectors.shared.text.formatting import OnProgress
from outbox_pipeline.relay.settings import OnPoison, RelaySettings
from outbox_pipeline.relay.wakeup import Waiter
from outbox_pipeline.servers import postgres
from outbox_pipeline.servers.postgres import outbox_shape

if TYPE_CHECKING:
    from outbox_pipeline.relay.health import MetricSource, RelayCounters

__all__ = ["OnPoison", "RelaySettings", "run"]


def run(
    definition: Definition,
    settings: RelaySettings,
    *,
    on_progress: OnProgress,
    stop: Event,
    waiter: Waiter | None = None,
    listen: tuple[str, int] | None = None,
    maintenance: MetricSource = tuple,
) -> RelayCounters:
    """Publish rows until `stop` is set or, with `until_empty`, until the backlog is published.

    The backlog consists of all rows committed before the call, including those in other relays' stripes. It
    excludes dead letters and the rows that they block. Later rows may be published too.

    A single worker runs in the calling thread. Multiple workers run as separate processes. To stop promptly,
    set `stop` and then call `waiter.wake()`, which is safe in a signal handler. In-flight batches are
    finished before the function returns. `listen` is the (host, port) for /health and /metrics, which
    include the metrics that `maintenance` returns.

    Raises Failed if the relay is not set up, and Refused if a connector or another pipeline reads the same
    outbox. Raises Unreachable if a server is unavailable at startup or the port is in use. If a server
    becomes unavailable later, the relay waits for it.
    """
    # Imported here, because many commands need a module of this package, but no worker.
    from outbox_pipeline.relay import admission
    from outbox_pipeline.relay.health import MonitoredRelay, serve_health
    from outbox_pipeline.relay.worker import RelayWorker
    from outbox_pipeline.relay.worker_processes import supervise
    from outbox_pipeline.relay.worker_session import read_highest_position

    try:
        with postgres.connect_as_admin(definition, "outboxctl relay", waits_for_locks=True) as conn:
            stripes = admission.check_start(conn, definition, on_progress)
            if settings.until_empty:
                last = read_highest_position(conn, outbox_shape.read(conn, definition.outbox))
                settings = replace(settings, backlog_end=last)
    except psycopg.Error as error:
        raise postgres.failure(error, f"PostgreSQL, database {definition.postgres.database}") from error

    on_progress(f"publishing {definition.outbox.table} to {definition.destination.title}")
    waiter = waiter or Waiter()
    if settings.workers > 1:
        return supervise(
            definition,
            stripes,
            settings,
            on_progress=on_progress,
            stop=stop,
            waiter=waiter,
            listen=listen,
            maintenance=maintenance,
        )

    worker = RelayWorker(definition, stripes, settings, on_progress=on_progress, waiter=waiter, stop=stop)
    shown = MonitoredRelay(definition.pipeline, 1, lambda: (worker.report,), maintenance=maintenance)
    with serve_health(shown, listen, on_progress):
        return worker.run()
