"""The trace of an event's writer goes on in its handler; without OpenTelemetry nothing of it is there."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from datetime import date
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import psycopg
import pytest
from confluent_kafka import Message
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from fixtures.consumer import Bench, running, write_effect
from fixtures.stack import Database
from outbox_connectors.definition_file import loading
from outbox_consumers import Event, Reject, Skip
from outbox_consumers.handlers.executor import run_blocking
from outbox_consumers.handlers.middleware import Attempt, MiddlewareStack
from outbox_consumers.handlers.optional_tracing import trace_handlers
from outbox_consumers.handlers.routes import Route, Routes
from outbox_pipeline import outbox
from outbox_pipeline.provision import tables
from support.durable_workers import JobDatabase, finish, new_inbox
from support.waiting import until

OUTBOX = loading.load(Path(__file__).parents[3] / "connectors" / "outbox.yaml", {}).outbox
TRACE, PARENT = 0x4BF92F3577B34DA6A3CE929D0E0E4736, 0x00F067AA0BA902B7


@pytest.fixture
def spans(monkeypatch: pytest.MonkeyPatch) -> InMemorySpanExporter:
    """Everything that is traced while the test runs; afterwards no provider is set, as before."""
    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    return exporter


def send(bench: Bench, n: int, traceparent: str | None, kind: str = "Placed") -> UUID:
    event_id = uuid4()
    context: list[tuple[str, str | bytes | None]] = []
    if traceparent is not None:
        context = [("traceparent", traceparent.encode()), ("tracestate", b"vendor=1")]
    headers = [("id", str(event_id).encode()), ("event_type", kind.encode()), *context]
    bench.send({"n": n}, kind=kind, id=event_id, headers=headers, partition=0)
    bench.flush()
    return event_id


def traceparent(parent: int = PARENT) -> str:
    return f"00-{TRACE:032x}-{parent:016x}-01"


def told(span: ReadableSpan, name: str) -> Any:
    return (span.attributes or {})[name]


def test_the_handler_span_is_a_child_of_the_span_that_wrote_the_event(
    bench: Bench, spans: InMemorySpanExporter
) -> None:
    app = bench.app()

    @app.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        with trace.get_tracer("handler").start_as_current_span("inside"):
            write_effect(conn, event)

    event_id = send(bench, 1, traceparent())
    without = send(bench, 2, None)
    broken = send(bench, 3, "no trace context")
    with running(app):
        until(lambda: app.counters.processed == 3)
    finished = spans.get_finished_spans()
    handled = {told(span, "messaging.message.id"): span for span in finished if span.name == "process Placed"}
    span = handled[str(event_id)]
    assert span.context.trace_id == TRACE
    assert span.parent is not None
    assert (span.parent.span_id, span.parent.trace_state.get("vendor")) == (PARENT, "1")
    assert span.kind is SpanKind.CONSUMER
    assert told(span, "messaging.destination.name") == bench.topic
    assert told(span, "messaging.destination.partition.id") == "0"
    assert told(span, "outbox.attempt") == 1
    inside = next(
        child for child in finished if child.parent and child.parent.span_id == span.context.span_id
    )
    assert inside.name == "inside"
    assert handled[str(without)].parent is None
    assert handled[str(broken)].parent is None


def test_the_tracing_span_records_the_outcome_of_the_handler(
    bench: Bench, spans: InMemorySpanExporter
) -> None:
    app = bench.app()

    @app.handler("Placed")
    async def placed(conn: psycopg.AsyncConnection[Any], event: Event) -> None:
        if event.data["n"] == 2:
            raise Skip
        if event.data["n"] == 3:
            raise Reject("never")

    for n in range(1, 4):
        send(bench, n, traceparent())
    with running(app):
        until(lambda: app.counters.dead_letters == 1)
    last = {told(span, "messaging.kafka.offset"): span for span in spans.get_finished_spans()}
    assert [last[offset].status.status_code for offset in range(3)] == [
        StatusCode.UNSET,
        StatusCode.UNSET,
        StatusCode.ERROR,
    ]
    assert [told(last[offset], "outbox.outcome") for offset in range(3)] == ["done", "skipped", "rejected"]
    assert [event.name for event in last[2].events] == ["exception"]


def test_a_batch_handler_span_links_to_the_trace_of_every_event(
    bench: Bench, spans: InMemorySpanExporter
) -> None:
    app = bench.app()

    @app.batch_handler("Placed")
    def placed(conn: psycopg.Connection[Any], events: Sequence[Event]) -> None:
        for event in events:
            write_effect(conn, event)

    for n in range(1, 6):
        send(bench, n, traceparent(n))
    send(bench, 6, None)
    with running(app):
        until(lambda: app.counters.processed == 6)
    links = [link.context.span_id for span in spans.get_finished_spans() for link in span.links]
    assert links == [1, 2, 3, 4, 5]
    assert sum(told(span, "messaging.batch.message_count") for span in spans.get_finished_spans()) == 6


@pytest.mark.slow
def test_the_span_of_a_job_is_a_child_of_the_span_that_wrote_the_event(
    database: Database, tmp_path: Path, spans: InMemorySpanExporter
) -> None:
    """Jobs that Kafka brought say where from; one that was put in without Kafka has no place there."""
    jobs_db = JobDatabase(database.conninfo, tmp_path)
    jobs_db.create()
    durable = new_inbox(jobs_db.dsn)
    headers: list[tuple[str, str | bytes | None]] = [
        ("id", str(uuid4()).encode()),
        ("event_type", b"Placed"),
        ("traceparent", traceparent().encode()),
    ]
    received = Event._from_message(Message("orders", 2, 7, b"k", b'{"n": 2}', headers))

    @durable.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        if event.data["n"] == 1:
            raise Reject("never")
        conn.execute("SELECT 1")

    @durable.handler("Moved")
    async def moved(conn: psycopg.AsyncConnection[Any], event: Event) -> None:
        await conn.execute("SELECT 1")
        raise Skip

    with psycopg.connect(jobs_db.dsn, autocommit=True) as conn:
        durable.put(conn, "Placed", {"n": 1}, allow_autocommit=True)
        durable._store.function(conn, [received])
        durable.put(conn, "Moved", {"n": 3}, allow_autocommit=True)
    finish(jobs_db, durable)
    seen = {
        (span.name, str((span.attributes or {}).get("messaging.kafka.offset"))): span
        for span in spans.get_finished_spans()
    }
    job = seen["process Placed", "7"]
    assert job.context.trace_id == TRACE
    assert job.parent is not None
    assert job.parent.span_id == PARENT
    assert told(job, "messaging.destination.name") == "orders"
    assert told(job, "outbox.consumer") == "billing"
    assert seen["process Placed", "None"].status.status_code is StatusCode.ERROR
    assert told(seen["process Moved", "None"], "outbox.outcome") == "skipped"


def test_a_handler_shared_by_several_event_types_creates_one_span_per_batch(
    spans: InMemorySpanExporter,
) -> None:
    routes = Routes()
    shared = Route("Placed", lambda conn, events: None, batch_of=10)
    routes.add_fallback(shared)  # as Webhooks does
    routes.by_type[b"Moved"] = shared  # as DurableInbox does
    trace_handlers(routes, "billing")
    route = routes.find(b"Unheard")
    assert route is not None
    assert route is routes.find(b"Placed") is routes.find(b"Moved")
    for first in ("Moved", "Placed"):
        events = [Event(first), Event("Moved")]
        for event in events:
            route.prepare([event])
        stack = MiddlewareStack(Attempt(events))
        run_blocking(stack.enter(route.middleware))
        run_blocking(stack.leave(None))
    assert [span.name for span in spans.get_finished_spans()] == ["process Moved", "process events"]


def test_no_tracing_middleware_is_added_without_a_tracer_provider(bench: Bench) -> None:
    app = bench.applying()
    trace_handlers(app._routes, app.name)
    assert [route.middleware for route in app._routes.by_type.values()] == [()]


def test_a_consumer_without_tracing_does_not_import_opentelemetry() -> None:
    program = (
        "import sys; from outbox_consumers import Consumer;"
        "app = Consumer('billing', kafka={'bootstrap.servers': 'h:1'}, topics=['t']);"
        "from outbox_consumers.handlers.optional_tracing import trace_handlers;"
        "trace_handlers(app._routes, app.name);"
        "print([name for name in sys.modules if name.startswith('opentelemetry')])"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"


def test_the_trace_of_a_request_propagates_to_outbox_events_and_job_handlers(
    jobs_db: JobDatabase, spans: InMemorySpanExporter
) -> None:
    durable = jobs_db.inbox()
    fields: dict[str, Any] = {"aggregate_type": "order", "aggregate_id": 1, "event_type": "Work"}
    theirs = outbox.OutboxTable("theirs", {name: name for name in fields})
    with psycopg.connect(jobs_db.dsn) as conn:
        for statement in tables.ddl(OUTBOX, date(2026, 11, 29)):
            conn.execute(statement)
        conn.execute("CREATE TABLE theirs (aggregate_type text, aggregate_id text, event_type text)")
        outbox.add(conn, {}, **fields)
        with trace.get_tracer("shop").start_as_current_span("request") as request:
            current: dict[str, str] = {}
            TraceContextTextMapPropagator().inject(current)
            outbox.add(conn, {}, **fields)
            outbox.add_many(conn, [outbox.event({}, **fields), outbox.event({}, **fields, traceparent="own")])
            outbox.add(conn, None, **fields, table=theirs)  # has no column for it
            durable.put(conn, "Work", {"n": 1})
    written = [row[0] for row in jobs_db.query("SELECT traceparent FROM outbox ORDER BY position")]
    assert written == ["", current["traceparent"], current["traceparent"], "own"]
    finish(jobs_db, durable)
    (handled,) = (span for span in spans.get_finished_spans() if span.name == "process Work")
    assert handled.parent is not None
    assert handled.parent.span_id == request.get_span_context().span_id
    assert handled.context.trace_id == request.get_span_context().trace_id
