"""Losses in an adopted outbox that has no ordered column, and whose rows may be deleted."""

from __future__ import annotations

import shlex
from typing import Any

import pytest

from fixtures.existing_outbox import DEBEZIUM_DEFAULT, ExistingOutbox
from outbox_connectors.errors import ExitCode
from support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_apply")]

DROP_SLOT = """SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots
               WHERE slot_name = %s AND NOT active"""


@pytest.fixture
def adopted(existing: ExistingOutbox) -> ExistingOutbox:
    existing.start(DEBEZIUM_DEFAULT, {"publication.autocreate.mode": "filtered"})
    existing.adopt()
    existing.run("apply")
    return existing


def lose(outbox: ExistingOutbox, count: int) -> list[str]:
    """Write events that the publication does not see, and have an audit find them missing."""
    with outbox.database.connect() as conn, conn.transaction():
        conn.execute("ALTER PUBLICATION dbz_publication DROP TABLE outboxevent")
        ids = [str(conn.execute(outbox.setup.insert, (0,)).fetchall()[0][0]) for _ in range(count)]
        conn.execute("ALTER PUBLICATION dbz_publication ADD TABLE outboxevent")

    def are_missing() -> bool:
        report = outbox.run("--json", "audit", exits=None).document()
        return not report["in_flight"] and set(ids) <= set(report["missing"])

    until(are_missing, "the audit's result")
    return ids


def next_step(outbox: ExistingOutbox, verdict: str) -> dict[str, Any]:
    def found() -> dict[str, Any]:
        status = outbox.run("--json", "status", "--interval", "0.2", exits=None).document()
        return status["next_step"] if status["verdict"] == verdict else {}

    return until(found, verdict)


def replay(outbox: ExistingOutbox, event_id: str) -> None:
    outbox.run("replay", "--id", event_id, "--reason", "was missing")


def delete_row(outbox: ExistingOutbox, event_id: str) -> None:
    outbox.sql("DELETE FROM outboxevent WHERE id = %s", event_id)


def test_missing_events_alert_clears_after_the_events_are_replayed_and_audited(
    adopted: ExistingOutbox,
) -> None:
    kept, deleted = lose(adopted, 2)
    step = next_step(adopted, "events_missing")
    assert "outboxctl replay --id" in step["advice"]

    replay(adopted, kept)
    replay(adopted, deleted)
    delete_row(adopted, deleted)
    (command,) = step["commands"]
    assert adopted.run("--json", *shlex.split(command)[1:]).document()["gaps"] == []
    next_step(adopted, "unverified")

    # A later audit does not make the gap forget an event that has lost its row meanwhile.
    (gone,) = lose(adopted, 1)
    delete_row(adopted, gone)
    replay(adopted, *lose(adopted, 1))
    assert "run outboxctl write-off" in adopted.run("audit", exits=ExitCode.WARNING).err


def test_status_says_to_add_an_ordering_column_to_the_outbox_to_recover_a_lost_slot(
    adopted: ExistingOutbox,
) -> None:
    adopted.run("connectors", "stop")
    until(lambda: adopted.sql(DROP_SLOT, adopted.name), "the release of the slot", pause_seconds=0.3)
    adopted.write(3)

    step = next_step(adopted, "slot_missing")
    assert "first set outbox.add_position: true" in step["advice"]
    adopted.edit("add_position: false", "add_position: true")
    assert next_step(adopted, "slot_missing")["advice"] in step["advice"]

    (command,) = step["commands"]
    adopted.run(*shlex.split(command)[1:], exits=ExitCode.WARNING)  # events without a row may be lost
    adopted.await_delivery()
