"""Wrap each handler call in an OpenTelemetry span. Requires the `otel` extra.

The span is a child of the span in which the event was written. Span and attribute names follow
OpenTelemetry's semantic conventions for messaging.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any, TypeAlias

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.trace import Link, SpanKind, StatusCode, Tracer
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from outbox_connectors.shared.clients.record_headers import header_value
from outbox_consumers.errors import Skip
from outbox_consumers.event import Event
from outbox_consumers.handlers.routes import Route

Attributes: TypeAlias = dict[str, Any]

_CONTEXT_HEADERS = {"traceparent": 4, "tracestate": 5}
_KAFKA = {"messaging.system": "kafka"}
_OPERATION = {"messaging.operation.name": "process", "messaging.operation.type": "process"}
_propagator = TraceContextTextMapPropagator()


def add_spans(routes: Iterable[Route], consumer: str, group: str | None) -> None:
    """Put a span around each call of these routes' handlers, if a tracer provider is set.

    `group` is the consumer group; None for the workers of a durable inbox.
    """
    if isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider):
        return
    attributes: Attributes = {"outbox.consumer": consumer}
    if group is not None:
        attributes["messaging.consumer.group.name"] = group
    tracer = trace.get_tracer("outbox_consumers")
    for route in routes:
        route.span = functools.partial(_batch_span if route.batch_of else _event_span, tracer, attributes)


def _event_span(
    tracer: Tracer, attributes: Attributes, events: Sequence[Event]
) -> AbstractContextManager[None]:
    return _span(tracer, events[0].type, attributes | _about(events[0]), parent=_context(events[0]))


def _batch_span(
    tracer: Tracer, attributes: Attributes, events: Sequence[Event]
) -> AbstractContextManager[None]:
    about = {**_KAFKA, "messaging.batch.message_count": len(events)}
    kinds = {event.raw_type or b"" for event in events}
    name = kinds.pop().decode(errors="backslashreplace") if len(kinds) == 1 else "events"
    return _span(tracer, name, attributes | about, links=events)


@contextmanager
def _span(
    tracer: Tracer,
    event_type: str,
    attributes: Attributes,
    *,
    parent: Context | None = None,
    links: Sequence[Event] = (),
) -> Iterator[None]:
    contexts = [trace.get_current_span(_context(event)).get_span_context() for event in links]
    with tracer.start_as_current_span(
        f"process {event_type}",
        context=Context() if parent is None else parent,
        kind=SpanKind.CONSUMER,
        attributes=_OPERATION | attributes,
        links=[Link(context) for context in contexts if context.is_valid],
        record_exception=False,
        set_status_on_exception=False,
    ) as span:
        try:
            yield
        except Skip:
            span.set_attribute("outbox.outcome", "skipped")
            raise
        except Exception as error:
            span.record_exception(error)
            span.set_status(StatusCode.ERROR, type(error).__name__)
            raise


def _context(event: Event) -> Context:
    found = event.record_headers
    values = {name: header_value(found, name, place) for name, place in _CONTEXT_HEADERS.items()}
    carrier = {name: value.decode(errors="replace") for name, value in values.items() if value}
    return _propagator.extract(carrier, Context())


def _about(event: Event) -> Attributes:
    topic, partition, offset = event.position
    kind = event.raw_type or b""
    about = {
        "messaging.message.id": str(event.id),
        "outbox.event_type": kind.decode(errors="backslashreplace"),
        "outbox.attempt": event.attempt,
    }
    if not topic:
        return about
    place = {
        "messaging.destination.name": topic,
        "messaging.destination.partition.id": str(partition),
        "messaging.kafka.offset": offset,
    }
    return about | _KAFKA | place
