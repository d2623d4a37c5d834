"""The application that delivers events to webhook endpoints."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from datetime import timedelta
from importlib.util import find_spec
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NoReturn
from uuid import UUID

import psycopg
from confluent_kafka import Message

from outbox_connectors.record import time_text
from outbox_consumers.consumer import Consumer
from outbox_consumers.durable.job_application import JobApplication, retention_seconds
from outbox_consumers.durable.jobs import Job, JobWriter
from outbox_consumers.durable.lease import Lease
from outbox_consumers.durable.registered_worker import WorkerSettings
from outbox_consumers.errors import UnreadablePayload, UsageError
from outbox_consumers.event import Event
from outbox_consumers.handlers.database import Database, Dsn, Status, locate_tables, secret_of
from outbox_consumers.handlers.routes import Route
from outbox_consumers.handlers.settings import Expired, Policies, Timeouts, stall_limit
from outbox_consumers.inbox.claims import DEFAULT_TABLE, hold_claims
from outbox_consumers.kafka.offsets import Start
from outbox_consumers.maintenance import IdRetention
from outbox_consumers.names.handled_events import ALL_TYPES
from outbox_consumers.records.mapped_event import MappedEvent
from outbox_consumers.records.record_layout import RecordLayout
from outbox_consumers.webhooks.addresses import Resolve, resolve_host
from outbox_consumers.webhooks.delivery_policy import AttemptResult, DeliveryPolicy
from outbox_consumers.webhooks.delivery_worker import DeliveryCounts, DeliveryWorker, MonitoredDeliveries
from outbox_consumers.webhooks.endpoints import ALL_EVENTS, Endpoints
from outbox_consumers.webhooks.webhook_tables import CONSUMER, copy_refusal, execute, find_copied

if TYPE_CHECKING:
    from outbox_consumers.webhooks.http_client import WebhookClient

TEST_TYPE: Final = "webhook.test"
EVENTS_AT_ONCE: Final = 200
RECORD_SECONDS: Final = 10.0  # for a stopping worker to record its last attempts


class Webhooks(JobApplication):
    """An application that delivers events as webhooks to subscribed HTTP endpoints.

        app = Webhooks("shop-webhooks", kafka={"bootstrap.servers": "..."}, dsn="...", topics=["orders"])
        app.run(workers=2)

    Events are read from Kafka, or added with `publish` in your own database transaction. Register
    endpoints with the `Endpoints` class, and give it the same `table` as this application.

    Each event becomes one job for each endpoint that subscribes to its type. Delivery is at least once,
    with the event's id in the header `webhook-id`. Events with the same key reach an endpoint in order.
    A slow or failing endpoint does not delay the others. A copy of the database, such as a restored dump,
    sends nothing to the original's endpoints until `outboxctl inbox init --moved` is run on it.

    :param policy: Limits for deliveries.
    :param expired: As in `Policies`.
    :param retention: How long delivered jobs and the delivery log are kept, so that `Endpoints.retry` can
        resend an event.
    :param resolve: Returns a host's IP addresses.
    :param clock: Returns epoch seconds.

    See `DurableInbox` for the other parameters.
    """

    def __init__(
        self,
        name: str,
        *,
        dsn: Dsn = "",
        kafka: Mapping[str, Any] | None = None,
        topics: Sequence[str] = (),
        policy: DeliveryPolicy | None = None,
        table: str = DEFAULT_TABLE,
        id_retention: IdRetention = None,
        start: Start = "earliest",
        expired: Expired = "stop",
        record: RecordLayout | str = "outbox",
        lease: float = 30.0,
        retention: timedelta = timedelta(days=3),
        notify: bool = True,
        timeouts: Timeouts | None = None,
        resolve: Resolve = resolve_host,
        clock: Callable[[], float] = time.time,
    ) -> None:
        if not name or "\0" in name:
            raise UsageError("webhooks need a name", remedy='for example, Webhooks("shop-webhooks", ...)')
        if lease < 1:
            raise UsageError(f"lease={lease:g}: must be at least 1 second")
        self._policy = policy or DeliveryPolicy()
        timeouts = timeouts or Timeouts()
        self._stall_limit = max(stall_limit(timeouts), 2 * self._policy.timeout)
        database = Database(secret_of(dsn), CONSUMER, table, timeouts.lock, idle_timeout=0)
        super().__init__(name, database, self._policy.timeout + RECORD_SECONDS, id_retention)
        self._lease = Lease(lease)
        self._retention = retention_seconds(retention)
        self._resolve = resolve
        self._clock = clock
        self._counts = DeliveryCounts(self.counters)
        self._fan_out = FanOut(table, notify)

        # The inbox records a discarded delivery under the name CONSUMER. That row expires like our ids.
        self._maintenance_without_topics = replace(self._maintenance_without_topics, also=(CONSUMER,))
        if kafka is not None or topics:
            self._receiver = Consumer(
                name,
                kafka=kafka or {},
                topics=topics,
                dsn=dsn,
                table=table,
                id_retention=id_retention,
                start=start,
                policies=Policies(expired=expired),
                record=record,
                timeouts=timeouts,
            )
            self._receiver._application = self
            self._receiver._sends_webhooks = True
            self._receiver._maintenance = replace(self._receiver._maintenance, also=(CONSUMER,))
            self._receiver._routes.add_fallback(Route(ALL_TYPES, self._fan_out.enqueue, EVENTS_AT_ONCE))

    def __repr__(self) -> str:
        return f"<Webhooks {self.name}>"

    def publish(
        self,
        conn: psycopg.Connection[Any],
        type: str,
        data: Any = None,
        *,
        key: str = "",
        id: UUID | None = None,
    ) -> int:
        """Queue an event for all subscribed endpoints and return the number of deliveries queued.

        :param conn: The call joins its transaction and never commits it. In autocommit mode without an open
            transaction, it uses a separate one.
        :param id: An id already published or received is ignored.
        :raises UsageError: If `data` cannot be serialized as JSON.

        See `Job` for the other parameters.
        """
        event = Job(type, data, key, id).event()
        alone = conn.autocommit and conn.info.transaction_status == Status.IDLE
        named = [] if id is None else [id]
        with (
            conn.transaction() if alone else nullcontext(),
            hold_claims(conn, self.name, named, self.table) as fresh,
        ):
            if named and not fresh:
                return 0
            try:
                return self._fan_out.enqueue(conn, [event])
            except UnreadablePayload as error:
                raise UsageError(str(error)) from None

    def send_test(self, name: str) -> AttemptResult:
        """Send a `webhook.test` event to an endpoint, even an inactive one, and return the result.

        The attempt is neither stored nor retried. A copy of the endpoint's database raises OutboxError.
        """
        with self._open_connection() as conn:
            endpoint = Endpoints(conn, self.table).get(name)
            if name in find_copied(conn, self.table):
                raise copy_refusal([name])
        event = Job(TEST_TYPE, {"endpoint": name}).event()
        with self._new_client() as client:
            return client.send(endpoint, str(event.id), body_of(event))

    def _new_client(self) -> WebhookClient:
        if find_spec("aiohttp") is None:
            raise UsageError(
                "sending webhooks needs aiohttp", remedy="pip install 'outbox-pipeline[webhooks]'"
            )
        from outbox_consumers.webhooks.http_client import WebhookClient

        return WebhookClient(self._policy, self._resolve, self._clock)

    def _check(self) -> None:
        self._new_client()
        with self._open_connection() as conn:
            find_copied(conn, self.table)

    def _new_worker(self, name: str, kill: bool) -> DeliveryWorker:
        policy = self._policy
        settings = WorkerSettings(
            locate_tables(self._database),
            self._lease,
            policy.retry,
            self._retention,
            None,
            stall_limit=self._stall_limit,
        )
        return DeliveryWorker(
            name, settings, policy, self._new_client(), self._counts, self._now, self._clock
        )

    def _monitored(self) -> MonitoredDeliveries:
        return MonitoredDeliveries(
            self.name, self._counts, lambda: self._renewal, self._read_status, self._state
        )

    def _read_status(self) -> list[dict[str, Any]]:
        with self._open_connection() as conn:
            return Endpoints(conn, self.table).status()


JOBS_AT_ONCE: Final = 500


class FanOut:
    """Queues delivery jobs for events, using the caller's connection and transaction."""

    def __init__(self, table: str, notify: bool) -> None:
        self._table = table
        self._writer = JobWriter(CONSUMER, table, notify)

    def enqueue(self, conn: psycopg.Connection[Any], events: Sequence[Event]) -> int:
        """Queue one job per event and subscribed endpoint, in order, and return the number of jobs.

        Raises UnreadablePayload if a payload is not valid JSON.
        """
        # As bytes, because the database's encoding may lack a character of a type.
        types = [ALL_EVENTS.encode(), *{event.raw_type or b"" for event in events}]
        rows = execute(conn, self._table, "webhook_lock_subscribers", types=types)
        jobs = _jobs(events, {row["name"]: row["events"] for row in rows})
        count = 0
        while some := list(islice(jobs, JOBS_AT_ONCE)):
            self._writer.enqueue(conn, some)
            count += len(some)
        return count


def _jobs(events: Sequence[Event], subscribers: Mapping[str, Sequence[str]]) -> Iterator[Event]:
    for event in events:
        kind = event.type
        body = b""
        for name, types in subscribers.items():
            if kind in types or ALL_EVENTS in types:
                body = body or body_of(event)
                yield Event._from_stored(
                    Message(name, 0, 0, event.raw_key, body, []), event._packed_id, event.raw_type
                )


def body_of(event: Event) -> bytes:
    """Build the JSON request body for an event.

    The event type goes in the body, where the signature covers it. In a header it would not be signed. Raises
    UnreadablePayload if the payload is not valid JSON.
    """
    try:
        at = event.occurred_at
        fields = {
            "type": event.type,
            "timestamp": at and time_text(at),
            "key": event.key,
            "version": event.version,
        }
        return f'{json.dumps(fields)[:-1]}, "data": {_data_of(event)}}}'.encode()
    except (ValueError, OverflowError, RecursionError) as error:
        raise UnreadablePayload(f"{event!r} cannot be written as JSON: {error}") from None


def _data_of(event: Event) -> str:
    """Return the payload as JSON text.

    Payloads from our own outbox are passed through unchanged, so numbers lose no precision.
    """
    if isinstance(event, MappedEvent):
        return json.dumps(event.data, default=str, allow_nan=False)
    text = "null" if event.payload is None else event.payload.decode()
    json.loads(text, parse_constant=_refuse_constant)
    return text


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not a number")
