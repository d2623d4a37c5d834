"""Add tracing to event handlers if the application uses OpenTelemetry.

This module does not load OpenTelemetry unless the application has already imported it.
"""

from __future__ import annotations

import sys

from outbox_consumers.handlers.routes import Routes


def traced_routes(routes: Routes, consumer: str, group: str | None = None) -> Routes:
    """Wrap each handler in `routes` in an OpenTelemetry span, if the application has set up tracing."""
    if "opentelemetry.trace" not in sys.modules:
        return routes
    from outbox_consumers.handlers import tracing  # needs an extra; imported only where it is used

    wrap = tracing.around(consumer, group)
    return routes if wrap is None else routes.wrapped(wrap)
