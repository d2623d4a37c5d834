"""`plan`, `status` and `doctor` agree on the outbox's publication, and `doctor` reports a fault once."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime

import pytest

from outbox_connectors.definition_file.loading import loads
from outbox_pipeline.diagnostics import doctor
from outbox_pipeline.provision import publications
from outbox_pipeline.servers.plan import State
from outbox_pipeline.servers.postgres.catalog import Rights
from outbox_pipeline.servers.postgres.positions import RECOVER
from support.verdict_samples import lasting
from support.watch_samples import HEALTHY, PUBLICATION, SLOT, verdict, with_postgres

ADMIN = Rights("admin", True, True, True, True, True, True, True, True, server_major=18)
DEFINITION = """
pipeline: shop
postgres: {connector: {host: db, database: shop, user: shop_cdc, password: "${env:CDC}"}}
kafka: {client: {bootstrap.servers: "kafka:9092"}}
"""
[MEMBER] = PUBLICATION.tables
FILTERED = {"tables": [{**MEMBER, "filter": "(event_version = 1)"}], "row_filter": True}
EXCLUDED = {"tables": [], "all_tables": True, "covers_table": False, "excluded": {"public.outbox": "outbox"}}


@pytest.mark.parametrize(
    ("changed", "state", "reported"),
    [
        ({}, State.PRESENT, []),
        (None, State.MISSING, ["publication_missing"]),
        ({"tables": [], "covers_table": False}, State.DIFFERENT, ["table_not_published"]),
        ({"operations": ["update"]}, State.DIFFERENT, ["table_not_published"]),
        (FILTERED, State.BLOCKED, ["table_not_published"]),
        (EXCLUDED, State.BLOCKED, ["table_not_published"]),
        # These skip no row, so only the plan reports them.
        ({"tables": [{**MEMBER, "columns": "1 2"}]}, State.BLOCKED, ["publication_blocked"]),
        ({"operations": ["insert", "update"]}, State.PRESENT, ["publication_warning"]),
    ],
)
def test_doctor_reports_each_fault_of_the_publication_once(changed, state, reported) -> None:
    live = None if changed is None else replace(PUBLICATION, **changed)
    definition = loads(DEFINITION, source="outbox.yaml", environ={})
    planned = publications.plan(live, definition, ADMIN, owns_table=True, slot=SLOT, now=datetime.now(UTC))
    status = verdict(*lasting(with_postgres(HEALTHY, publication=live)))

    report = doctor.with_status(doctor.Report(tuple(doctor._plan_findings(planned)), ()), status.all_findings)
    assert (planned.state, [finding.code for finding in report.findings]) == (state, reported)
    assert planned.has_verdict == (RECOVER in status.next_step.commands)
