"""Sessions on asyncpg as applications set them up: directly, behind PgBouncer, or with OpenTelemetry."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final
from uuid import uuid4

import pytest
from opentelemetry.instrumentation.asyncpg import AsyncPGInstrumentor
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from psycopg.conninfo import make_conninfo

from fixtures.pooler import pgbouncer
from support.orms import Orm, opened

SETUPS: Final = ("direct", pytest.param("PgBouncer", marks=pytest.mark.needs("pgbouncer")), "OpenTelemetry")
# What SQLAlchemy's documentation recommends for a transaction pooler.
_FOR_A_POOLER: Final = {
    "statement_cache_size": 0,
    "prepared_statement_cache_size": 0,
    "prepared_statement_name_func": lambda: f"__asyncpg_{uuid4()}__",
}


@contextmanager
def asyncpg_sessions(setup: str, dsn: str, folder: Path) -> Iterator[tuple[Orm, InMemorySpanExporter]]:
    """Yield the sessions of one of SETUPS, and the spans of their statements, if they are traced."""
    spans = InMemorySpanExporter()
    connect_args: dict[str, Any] = {}

    with ExitStack() as stack:
        if setup == "PgBouncer":
            dsn = make_conninfo(stack.enter_context(pgbouncer(dsn, folder)), password="unused")
            connect_args = _FOR_A_POOLER
        elif setup == "OpenTelemetry":
            provider, instrumentor = TracerProvider(), AsyncPGInstrumentor()  # type: ignore[no-untyped-call]
            provider.add_span_processor(SimpleSpanProcessor(spans))
            instrumentor.instrument(tracer_provider=provider)
            stack.callback(instrumentor.uninstrument)

        yield stack.enter_context(opened("async asyncpg", dsn, connect_args=connect_args)), spans
