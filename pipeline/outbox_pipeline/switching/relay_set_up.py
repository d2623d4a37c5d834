"""Plan and apply the objects of a pipeline that the relay publishes, pausing the relay if necessary."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace

from outbox_connectors.errors import Refused
from outbox_pipeline.destinations.kafka import event_topics
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.provision.pipeline import refuse_blocked
from outbox_pipeline.servers.plan import Plan
from outbox_pipeline.servers.state import origin, publisher
from outbox_pipeline.servers.state.relay_names import relay_names


def is_relayed(pipeline: Pipeline) -> bool:
    """Return whether the relay publishes the outbox.

    Returns False if the database is a copy or the table is untrusted. `provision.plan` reports both cases.
    """
    conn, definition = pipeline.conn, pipeline.definition
    try:
        current = publisher.read_current(conn, definition)
    except Refused:
        return False
    return current is publisher.Publisher.RELAY and not origin.read(conn, definition).difference


def set_up_relay(pipeline: Pipeline, *, dry_run: bool, add_partitions: bool = False) -> Plan:
    """Plan or create the objects of a pipeline that the relay publishes.

    This includes the objects in the destination's broker. Unless `dry_run` is set, waits up to two minutes
    for the pipeline's lock, and commits each change separately. Returns the states from before the changes.
    """
    from outbox_pipeline.relay import relay_objects  # imports the whole relay
    from outbox_pipeline.switching import switch

    conn, definition = pipeline.conn, pipeline.definition
    options = replace(relay_objects.read_current_options(conn, definition), add_partitions=add_partitions)
    if dry_run:
        return relay_objects.plan(conn, definition, options)

    with ExitStack() as paused:
        planned = relay_objects.plan(conn, definition, options).objects if add_partitions else ()
        if event_topics.adds_partitions(planned):
            # A running producer would keep using the old partition count at first, and then move keys to
            # other partitions mid-stream. A worker that has lost its database session creates new producers.
            refuse_blocked(planned)
            pipeline.on_progress("pausing any running relay, which will log a lost session and reconnect")
            paused.enter_context(pipeline.hold_lock())
            paused.enter_context(switch.keep_workers_out(conn, relay_names(definition)))
        return relay_objects.init(conn, definition, options, on_progress=pipeline.on_progress)
