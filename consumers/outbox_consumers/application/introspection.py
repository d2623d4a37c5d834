"""What commands need to know about an application, beyond what it offers to its users."""

from __future__ import annotations

from datetime import timedelta

from outbox_consumers.application import Application
from outbox_consumers.consumer import Consumer
from outbox_consumers.handlers.routes import Routes
from outbox_consumers.names.consumer_name import ConsumerName
from outbox_consumers.records.subscription import Subscription


def jobs_name_of(app: Application) -> str:
    """Return the application's consumer name in the job table, which differs from its name for webhooks."""
    return app._database.consumer


def subscription_of(app: Application) -> Subscription:
    """Return the topics that the application reads, and the events that its inbox must contain."""
    return app._subscription()


def consumer_name_of(receiver: Consumer, table: str) -> ConsumerName:
    """Return what decides whether the consumer may start with this inbox."""
    return receiver._consumer_name(table)


def routes_of(consumer: Consumer) -> Routes:
    """Return the handlers to which the consumer passes the records that it reads."""
    return consumer._routes


def handled_routes_of(receiver: Consumer) -> Routes:
    """Return the handlers that apply the events. For a job queue, these are the handlers of its jobs."""
    return receiver._handled.routes


def read_id_window(app: Application, requested: timedelta | None) -> timedelta | None:
    """Return how long the inbox must keep the application's ids. May query Kafka."""
    return app._read_id_window(requested)


def maintained_names(app: Application) -> tuple[str, ...]:
    """Return the consumer names whose expired ids the application removes."""
    return (app.name, *app._maintenance.also)
