"""Determine from a sample whether the connector or the relay publishes the outbox. Performs no I/O.

A table in the database names the current publisher. If the watch may not read that table, it guesses from the
slot and the relay's workers. A guess is good enough only for monitoring, so commands that make changes use
`ids.publisher` instead.
"""

from __future__ import annotations

from outbox_pipeline.ids.publisher import SWITCH_TO_RELAY, Publisher, slot_seen
from outbox_pipeline.watch.sources.relay_sample import RelaySample
from outbox_pipeline.watch.sources.sample import PostgresSample


def by_relay(postgres: PostgresSample, slot: str) -> bool:
    """Return whether the relay, rather than the connector, publishes the outbox.

    The first matching rule applies:

    1. If the connector's slot exists, even an invalidated one, the result is False.
    2. If the publisher recorded in the database can be read, that entry decides.
    3. Otherwise the result is True if relay workers are running.
    """
    relay = postgres.relay
    if relay is None or any(found.name == slot for found in postgres.slots):
        return False
    return relay_is_stored(relay) if relay.stored else relay.workers > 0


def relay_is_stored(relay: RelaySample) -> bool:
    """Return whether the database records the relay as the publisher."""
    return relay.stored is not None and relay.stored.publisher == Publisher.RELAY


def slot_dropped_by_switch(relay: RelaySample) -> bool:
    """Return whether an unfinished switch to the relay has reached the step that drops the slot.

    At that stage the database still records the connector as the publisher.
    """
    stored = relay.stored
    return stored is not None and stored.publisher == Publisher.CDC and stored.why == SWITCH_TO_RELAY


def slot_appeared(relay: RelaySample, slot: str) -> bool:
    """Return whether the connector's slot was created unexpectedly, while the relay was the publisher.

    Call this only if the slot exists. The answer comes from the publisher that is recorded in the database:

    - The relay is recorded: True.
    - The connector is recorded, but only because an `outboxctl` command came across this slot: True.
    - The connector is recorded for another reason, such as a deliberate `outboxctl switch`: False.
    """
    stored = relay.stored
    return relay_is_stored(relay) or (stored is not None and stored.why == slot_seen(slot))
