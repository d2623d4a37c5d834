"""Determine from a sample whether the connector or the relay publishes the outbox. Performs no I/O.

Commands that make changes use `ids.publisher` instead. The watch may lack the privilege to read which
publisher is recorded in the database. It then assumes the relay if relay workers are running and the slot
does not exist.
"""

from __future__ import annotations

from outbox_pipeline.ids.publisher import SWITCH_TO_RELAY, Publisher, slot_seen
from outbox_pipeline.watch.sources.relay_sample import RelaySample
from outbox_pipeline.watch.sources.sample import PostgresSample


def by_relay(postgres: PostgresSample, slot: str) -> bool:
    """Return whether the relay, rather than the connector, publishes the outbox.

    Returns False if the slot exists, even if it is invalidated. Otherwise uses the publisher recorded in the
    database or, failing that, the presence of relay workers.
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
    """Return whether the connector's slot, which must exist, was created while the relay was the publisher.

    This is so if the database still records the relay as the publisher, or records the connector only because
    this slot was found. Returns False once `outboxctl switch` has chosen the connector.
    """
    stored = relay.stored
    return relay_is_stored(relay) or (stored is not None and stored.why == slot_seen(slot))
