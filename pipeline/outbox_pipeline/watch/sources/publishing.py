"""Determine from a monitoring sample whether the connector or the relay publishes the outbox.

A table in the database names the current publisher. If that table is not readable, this module
guesses from the replication slot and the running relay workers. A guess is good enough only for
monitoring, so commands that make changes use `ids.publisher` instead. Performs no I/O.
"""

from __future__ import annotations

from outbox_pipeline.servers.publisher import SWITCH_TO_RELAY, Publisher, slot_seen
from outbox_pipeline.watch.sources.relay_sample import RelaySample
from outbox_pipeline.watch.sources.sample import PostgresSample


def by_relay(postgres: PostgresSample, slot: str) -> bool:
    """Return whether the relay publishes the outbox.

    The first matching rule applies:

    1. If the connector's replication slot exists, return False, even if the slot is invalidated.
    2. The database stores which of the two is the publisher. If that setting is readable, follow it.
    3. Return True if any relay worker is running.
    """
    relay = postgres.relay
    if relay is None or any(found.name == slot for found in postgres.slots):
        return False
    return relay_is_stored(relay) if relay.stored else relay.workers > 0


def relay_is_stored(relay: RelaySample) -> bool:
    """Return whether the database says that the relay, not the connector, publishes the outbox."""
    return relay.stored is not None and relay.stored.publisher == Publisher.RELAY


def slot_dropped_by_switch(relay: RelaySample) -> bool:
    """Return whether `outboxctl switch` has reached the step that drops the replication slot.

    This step is part of a switch from the connector to the relay. Returns False once the switch has
    finished and the database names the relay as the outbox's publisher.
    """
    stored = relay.stored
    return stored is not None and stored.publisher == Publisher.CDC and stored.why == SWITCH_TO_RELAY


def slot_appeared(relay: RelaySample, slot: str) -> bool:
    """Return whether the connector's slot was created unexpectedly, while the relay was publishing.

    Call this only if the slot exists. The result is True in two cases:

    - The database names the relay as the publisher.
    - It names the connector, but only because an `outboxctl` command noticed this slot.

    After a deliberate `outboxctl switch` to the connector, the result is False.
    """
    stored = relay.stored
    return relay_is_stored(relay) or (stored is not None and stored.why == slot_seen(slot))
