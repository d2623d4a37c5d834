"""Prometheus metrics for the relay.

The metrics are exported whenever the relay is set up, even if the Debezium connector is currently
publishing the outbox instead.
"""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client.core import GaugeMetricFamily, Metric

from outbox_pipeline.watch.estimates.facts import Facts
from outbox_pipeline.watch.rules.relay import relayed

LABELS = ("pipeline",)


def collected(facts: Facts) -> Iterator[Metric]:
    """Yield gauges for the relay's state, including whether it is the current publisher.

    Gauges with unknown values are omitted.
    """
    relay = facts.postgres.relay if facts.postgres else None
    known = [("outbox_relay_publishes", "1 if the relay publishes the outbox.", float(relayed(facts)))]
    if relay is not None and relay.set_up:
        waits = relay.oldest_seconds if relay.oldest_seconds is not None or not relay.stripes else 0.0
        gauges: tuple[tuple[str, str, float | None], ...] = (
            ("workers", "Sessions of the relay's workers.", relay.workers),
            ("stripes", "Stripes of the relay.", relay.stripes),
            ("unowned_stripes", "Stripes that no worker owns.", relay.unowned if relay.stripes else None),
            (
                "dead_letter_rows",
                "Rows that could not be published. Counting stops at 10000.",
                relay.dead_letters,
            ),
            (
                "oldest_unpublished_seconds",
                "Age of the oldest row that the relay has not published; 0 if there is none. Measured from "
                "occurred_at on the database server's clock.",
                waits if relayed(facts) else None,
            ),
        )
        known += [(f"outbox_relay_{name}", text, value) for name, text, value in gauges if value is not None]
    for name, text, value in known:
        family = GaugeMetricFamily(name, text, labels=LABELS)
        family.add_metric([facts.names.pipeline], value)
        yield family


def of_destination(facts: Facts) -> Iterator[Metric]:
    """Yield the gauges of the destination's sample."""
    for gauge in facts.destination.gauges:
        family = GaugeMetricFamily(gauge.name, gauge.meaning, labels=("pipeline", gauge.label))
        for name, value in gauge.values.items():
            family.add_metric([facts.names.pipeline, name], value)
        yield family
