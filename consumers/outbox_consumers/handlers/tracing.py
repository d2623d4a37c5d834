"""The middleware that puts an OpenTelemetry span around each attempt. Requires the `otel` extra.

The span is a child of the span in which the event was written. Span and attribute names follow
OpenTelemetry's semantic conventions for messaging.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from typing import Any, TypeAlias

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.trace import Link, SpanKind, StatusCode, Tracer
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from outbox_connectors.shared.kafka.record_headers import header_value
from outbox_consumers.event import Event
from outbox_consumers.handlers.middleware import Attempt, Middleware
from outbox_consumers.handlers.redaction import redacted

Attributes: TypeAlias = dict[str, Any]

_CONTEXT_HEADERS = {"traceparent": 4, "tracestate": 5}  # with the index that is tried first
_KAFKA = {"messaging.system": "kafka"}
_OPERATION = {"messaging.operation.name": "process", "messaging.operation.type": "process"}
_propagator = TraceContextTextMapPropagator()


def middleware(consumer: str, group: str | None) -> Middleware | None:
    """Return the middleware, or None if no tracer provider is set.

    `group` is the consumer group; None for the workers of a durable inbox.
    """
    if isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider):
        return None
    attributes: Attributes = _OPERATION | {"outbox.consumer": consumer}
    if group is not None:
        attributes["messaging.consumer.group.name"] = group
    return functools.partial(_span, trace.get_tracer("outbox_consumers"), attributes)


def _span(tracer: Tracer, attributes: Attributes, attempt: Attempt) -> Iterator[None]:
    """Surround an attempt with a span.

    The span of a single event is a child of the writer's span. The span of a batch has no parent, and links
    to the writer's span of each event instead.
    """
    events = attempt.events
    if events[0]._route.batch_of:
        about: Attributes = {**_KAFKA, "messaging.batch.message_count": len(events)}
        parent = Context()
        linked = [trace.get_current_span(_context(event)).get_span_context() for event in events]
    else:
        about = _about(attempt.event)
        parent = _context(attempt.event)
        linked = []

    types = {event.raw_type or b"" for event in events}
    name = types.pop().decode(errors="backslashreplace") if len(types) == 1 else "events"

    with tracer.start_as_current_span(
        f"process {name}",
        context=parent,
        kind=SpanKind.CONSUMER,
        attributes=attributes | about,
        links=[Link(context) for context in linked if context.is_valid],
        record_exception=False,
        set_status_on_exception=False,
    ) as span:
        try:
            yield
        except Exception as error:  # the attempt still fails: no middleware can hide its error
            span.record_exception(redacted(error))
            span.set_status(StatusCode.ERROR, type(error).__name__)
        finally:
            span.set_attribute("outbox.outcome", str(attempt.outcome))


def _context(event: Event) -> Context:
    record_headers = event.record_headers
    values = {name: header_value(record_headers, name, place) for name, place in _CONTEXT_HEADERS.items()}
    carrier = {name: value.decode(errors="replace") for name, value in values.items() if value}
    return _propagator.extract(carrier, Context())


def _about(event: Event) -> Attributes:
    topic, partition, offset = event.position
    raw_type = event.raw_type or b""
    about = {
        "messaging.message.id": str(event.id),
        "outbox.event_type": raw_type.decode(errors="backslashreplace"),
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
