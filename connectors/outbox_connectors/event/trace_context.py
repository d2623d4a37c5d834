"""The trace context in which an event is written. OpenTelemetry is never imported here."""

from __future__ import annotations

import sys


def current_traceparent() -> str | None:
    """Return the current span as a W3C `traceparent`, or None if the application has no span."""
    # Use getattr, because another thread may still be importing the module.
    current_span = getattr(sys.modules.get("opentelemetry.trace"), "get_current_span", None)
    if current_span is None or not (span := current_span().get_span_context()).is_valid:
        return None
    return f"00-{span.trace_id:032x}-{span.span_id:016x}-{span.trace_flags:02x}"
