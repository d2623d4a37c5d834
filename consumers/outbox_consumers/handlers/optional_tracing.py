"""Add tracing to event handlers if the application uses OpenTelemetry.

This module does not load OpenTelemetry unless the application has already imported it.
"""

from __future__ import annotations

import sys

from outbox_consumers.handlers.routes import Routes


def trace_handlers(routes: Routes, consumer: str, group: str | None = None) -> None:
    """Put an OpenTelemetry span around each attempt, if the application has set up tracing."""
    if "opentelemetry.trace" in sys.modules:
        from outbox_consumers.handlers import tracing  # needs an extra; imported only where it is used

        routes.set_tracing(tracing.middleware(consumer, group))
