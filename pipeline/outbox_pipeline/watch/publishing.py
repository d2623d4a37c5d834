"""Determine from a sample whether the connector or the relay publishes the outbox. Performs no I/O.

The database records who the publisher is, but the watch may lack the privilege to read that. It then guesses:
the relay is the publisher if relay workers are running and the slot does not exist. Commands that make
changes use `ids.publisher` instead of this module.
"""

from __future__ import annotations

from outbox_pipeline.ids.publisher import SWITCH_TO_RELAY, Publisher, slot_seen
from outbox_pipeline.watch.sources.relay_sample import RelaySample
from outbox_pipeline.watch.sources.sample import PostgresSample


def by_relay(postgres: PostgresSample, slot: str) -> bool:
    """Return whether the relay, rather than the connector, publishes the outbox.

    If the connector's slot exists, even an invalidated one, the answer is no. Otherwise the publisher that is
    recorded in the database decides. If no such record can be read, the answer is yes if relay workers are
    running.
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
    """Return whether the connector's slot was created while the relay was the publisher.

    Call this only if the slot exists. The result is True in two cases:

    - The database still names the relay as the publisher.
    - It names the connector, but only because a command found this slot and updated the entry.

    After a deliberate `outboxctl switch` to the connector, the result is False.
    """
    stored = relay.stored
    return relay_is_stored(relay) or (stored is not None and stored.why == slot_seen(slot))
