"""What `apply` reports if PostgreSQL interrupts one of its steps."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from outbox_connectors.errors import ExitCode, OutboxError
from outbox_pipeline import provision
from outbox_pipeline.live_pipeline import Pipeline
from support.harness import Site
from support.waiting import until

WAITS = "SELECT FROM pg_stat_activity WHERE pid = %s AND wait_event = 'transactionid'"


@pytest.mark.parametrize(
    ("function", "reason", "exit_code"),
    [
        ("pg_terminate_backend", "terminating connection due to administrator command", ExitCode.UNREACHABLE),
        ("pg_cancel_backend", "canceling statement due to user request", ExitCode.FAILED),
    ],
)
def test_apply_interrupted_by_postgres_reports_the_affected_object_and_the_reason(
    site: Site, function: str, reason: str, exit_code: ExitCode
) -> None:
    with site.admin() as conn, site.database.connect() as other, ThreadPoolExecutor() as pool:
        pid = conn.info.backend_pid
        with site.database.connect() as writer, writer.transaction():
            writer.execute("SELECT pg_current_xact_id()")  # the creation of the slot waits for this
            applying = pool.submit(provision.apply_postgres, Pipeline(conn, site.definition))
            until(lambda: other.execute(WAITS, [pid]).rowcount, "the wait for the open transaction")
            other.execute(f"SELECT {function}({pid})".encode())
            with pytest.raises(OutboxError, match=reason) as raised:
                applying.result()
    assert (raised.value.where, raised.value.exit_code) == (
        f"slot {site.definition.postgres.slot}",
        exit_code,
    )
