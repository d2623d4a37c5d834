"""`outboxctl recover` for an external connector. The lost slot is in `acceptance/test_managed_connect.py`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import psycopg
import pytest

from outbox_connectors.errors import ExitCode, Refused
from outbox_pipeline import outbox
from outbox_pipeline.recovery import missing_rows, recover_external
from outbox_pipeline.servers.postgres import catalog, slots
from support.connector_service import ConnectorService, connector_service
from support.erasing import DISABLE_TRIGGER
from support.harness import Pipeline
from support.waiting import until


@pytest.fixture
def service(untouched: Pipeline) -> Iterator[ConnectorService]:
    with connector_service(untouched.site.database) as running:
        yield running


@pytest.fixture
def external(
    untouched: Pipeline, service: ConnectorService, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Pipeline]:
    """An applied pipeline without a connector. The topic of the type `stock` is compacted."""
    monkeypatch.setattr(recover_external, "READER_SECONDS", 0.2)
    pipeline = untouched.changed(
        connect={"url": service.closed_url, "managed_by": "external"},
        kafka={"aggregates": {"stock": {"config": {"cleanup.policy": "compact"}}}},
    )
    assert pipeline.run("apply").code == ExitCode.DIFFERENT
    yield pipeline
    service.delete()
    pipeline.run("destroy", "--yes", "--data")


def write(pipeline: Pipeline, aggregate_type: str = "order", key: str = "1", *, keep: bool = True) -> None:
    with psycopg.connect(pipeline.site.database.conninfo) as conn:
        event = outbox.event(aggregate_type=aggregate_type, aggregate_id=key, event_type="E", payload={})
        outbox.add_many(conn, [event], keep=keep)


@pytest.mark.slow
def test_recover_keeps_other_clients_off_the_slot_while_it_republishes_rows(
    external: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    definition, publish = external.site.definition, missing_rows.publish
    external.sql("SELECT pg_drop_replication_slot({slot})")
    write(external)

    def publish_beside_a_reader(*arguments: Any, **options: Any) -> int:
        write(external)
        with external.site.admin() as conn, pytest.raises(Refused), slots.hold(conn, definition):
            pass
        return publish(*arguments, **options)

    assert external.run("recover", "--dry-run", "--json").document()["missing_count"] == 1
    with monkeypatch.context() as patched:
        patched.setattr(missing_rows, "publish", publish_beside_a_reader)
        first = external.run("recover", "--json")
    assert (first.code, first.document()["published"]) == (ExitCode.DIFFERENT, 1)
    assert "without its stored offset" in first.document()["instructions"][0]
    with external.site.admin() as conn:
        slot = catalog.read_slot(conn, definition.postgres.slot)
    assert slot is not None
    assert not slot.active
    # Run again before the connector is started, it publishes only what has been written since.
    assert external.run("recover", "--json").document()["published"] == 1


def test_recover_refuses_to_move_an_external_connector_past_an_event_with_no_outbox_row(
    external: Pipeline,
) -> None:
    external.sql(DISABLE_TRIGGER)
    write(external, keep=False)
    position = "SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = {slot}"
    before = external.sql(position)
    refused = external.run("recover")
    assert (refused.code, "start the connector" in refused.err) == (ExitCode.REFUSED, True)
    assert external.sql(position) == before


@pytest.mark.slow
def test_recover_requires_stopping_an_external_connector_only_for_compacted_topics(
    external: Pipeline, service: ConnectorService
) -> None:
    config = external.run("render").document()["config"]

    def skip(aggregate_type: str) -> None:
        write(external, aggregate_type)
        external.sql("SELECT pg_replication_slot_advance({slot}, pg_current_wal_lsn())")
        service.create(config)

    skip("order")
    done = external.run("recover", "--json")
    assert (done.code, done.document()["published"]) == (ExitCode.OK, 1)

    service.delete()
    skip("stock")
    refused = external.run("recover")
    assert (refused.code, "stop or delete it" in refused.err) == (ExitCode.REFUSED, True)
    service.delete()
    assert external.run("recover", "--json").document()["published"] == 1
    service.create(config)
    assert external.run("recover").code == ExitCode.OK


@pytest.mark.slow
def test_recover_repeats_its_instructions_until_the_external_connector_offset_is_reset(
    external: Pipeline, service: ConnectorService
) -> None:
    config = external.run("render").document()["config"]
    service.create(config)
    assert external.run("apply").code == ExitCode.OK
    name = service.name or ""
    until(lambda: service.client.offsets(name), "an offset is stored")
    service.client.stop(name)
    until(lambda: not service.is_reading())
    external.sql("SELECT pg_drop_replication_slot({slot})")
    write(external)
    assert external.run("recover").code == ExitCode.DIFFERENT

    service.client.resume(name)
    until(lambda: (status := service.client.status(name)) and status.failed, "the task fails")
    write(external)
    again = external.run("recover")
    assert (again.code, "without its stored offset" in again.out) == (ExitCode.DIFFERENT, True)
    service.client.stop(name)
    service.client.reset_offsets(name)
    service.client.resume(name)
    until(service.is_reading)
    audit = external.run("recover", "--json").document()["audit"]
    assert (audit["written"], audit["delivered"], audit["duplicated"]) == (2, 2, 0)
