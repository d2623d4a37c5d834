"""Kafka Connect 3.4 has no endpoint for offsets. Everything else is shown and done."""

from __future__ import annotations

import re

import pytest

from fixtures.existing_outbox import DEBEZIUM_DEFAULT, ExistingOutbox
from fixtures.stack import Database, OlderStack, Stack
from outbox_connectors.errors import ExitCode
from outbox_pipeline.connect.client import OFFSET_NOT_OFFERED
from support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.postgres, pytest.mark.kafka, pytest.mark.connect]


@pytest.fixture(scope="module")
def stack(older_stack: OlderStack) -> Stack:
    return older_stack(debezium="2.5", kafka="3.4")


@pytest.fixture(scope="module")
def postgres(stack: Stack) -> Stack:
    return stack


@pytest.mark.timeout(900)
@pytest.mark.soak
def test_commands_work_on_a_kafka_connect_version_without_the_offsets_endpoint(
    existing: ExistingOutbox, database: Database
) -> None:
    existing.start(DEBEZIUM_DEFAULT)
    of_connector = ("--connector", existing.name)
    status = (*of_connector, "status", "--json", "--no-history", "--interval", "0.2")
    working = existing.run(*status, exits=None).document()
    assert (working["severity"], working["unreachable"]) == ("ok", [])
    assert working["notes"].count(OFFSET_NOT_OFFERED) == 1
    doctor = existing.run(*of_connector, "doctor", "--json", exits=None).document()
    assert doctor["unreachable"] == []
    assert "offset_not_checked" in [finding["code"] for finding in doctor["findings"]]
    existing.run(*of_connector, "adopt", "--dry-run")
    shown = existing.run(*of_connector, "connectors", "offsets", "show", exits=ExitCode.REFUSED)
    assert re.fullmatch(f".*{OFFSET_NOT_OFFERED}.*\n", shown.err)

    with database.connect() as conn, conn.transaction():
        conn.execute(DEBEZIUM_DEFAULT.insert, (0,))
        refused = existing.run(*of_connector, "connectors", "restart", exits=ExitCode.REFUSED)
        assert "a transaction is still open" in refused.err
    existing.run(*of_connector, "connectors", "restart", "--wait", "1")

    existing.sql(
        """INSERT INTO outboxevent SELECT gen_random_uuid(), 'order', '1', 'TooLarge',
           jsonb_build_object('a', string_agg(md5(g::text), '')) FROM generate_series(1, 60000) g"""
    )
    until(lambda: existing.run(*status, exits=None).document()["verdict"] == "task_failed")
