"""`apply` on a Connect cluster whose connectors somebody else owns: an operator that undoes what it finds."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress

import pytest

from outbox_connectors.errors import OutboxError
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.provision.delivery_check import TIMEOUT_SECONDS
from support.harness import Pipeline
from support.run_length import LONG


@contextmanager
def operator(
    pipeline: Pipeline,
    reconcile: Callable[[ConnectClient, Mapping[str, str] | None], None],
    pause_seconds: float = 0.5,
) -> Iterator[None]:
    """Reconcile the connector again and again, as an operator with a resource of its own does."""
    stop = threading.Event()

    def run() -> None:
        with pipeline.client() as client:
            while not stop.wait(pause_seconds):
                with suppress(OutboxError):  # Connect refuses changes while it rebalances: next time
                    reconcile(client, client.config(pipeline.site.definition.connect.connector))

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


@pytest.mark.parametrize("pause_seconds", [0.02, 0.2, 0.5] if LONG else [0.02, 0.5])
def test_apply_fails_promptly_when_another_client_deletes_the_connector(
    own_pipeline: Pipeline, pause_seconds: float
) -> None:
    name = own_pipeline.site.definition.connect.connector

    def delete(client: ConnectClient, live: Mapping[str, str] | None) -> None:
        if live is not None:
            client.delete(name)

    started = time.monotonic()
    with operator(own_pipeline, delete, pause_seconds):
        answer = own_pipeline.run("apply")
    assert answer.code == 1
    assert "was deleted by another client" in answer.err
    assert "outboxctl render" in answer.err
    assert "proved" not in answer.out
    assert time.monotonic() - started < TIMEOUT_SECONDS


@pytest.mark.slow
def test_apply_fails_when_another_client_reverts_the_connector_config(own_pipeline: Pipeline) -> None:
    assert own_pipeline.run("apply", "--no-wait").code == 0
    name = own_pipeline.site.definition.connect.connector
    with own_pipeline.client() as client:
        config = client.config(name)
        assert config is not None
        theirs = {**config, "poll.interval.ms": "500"}
        client.put_config(name, theirs)

    def put_back(client: ConnectClient, live: Mapping[str, str] | None) -> None:
        if live is not None and live["poll.interval.ms"] != "500":
            client.put_config(name, theirs)

    with operator(own_pipeline, put_back):
        answer = own_pipeline.run("apply")
    assert answer.code == 1
    assert "poll.interval.ms is 500" in answer.err
    assert "proved" not in answer.out
