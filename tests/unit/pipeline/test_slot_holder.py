"""The kind of process that holds a slot."""

from __future__ import annotations

from dataclasses import replace

import pytest

from outbox_pipeline.servers.postgres.catalog import Sender
from outbox_pipeline.servers.postgres.positions import HolderKind, holder_kind
from support.watch_samples import SENDER

LIVE = {"database.user": "their_cdc"}


def process(user: str | None = "their_cdc", application: str | None = "Debezium Streaming") -> Sender:
    return replace(SENDER, user=user, application=application)


@pytest.mark.parametrize(
    ("found", "config", "expected"),
    [
        (process(), LIVE, HolderKind.CONNECTOR),  # whatever login a definition has
        (process("another"), LIVE, HolderKind.OTHER),
        (process(application="psql"), LIVE, HolderKind.UNKNOWN),
        (process("postgres", "psql"), LIVE, HolderKind.OTHER),
        (process(application="my-app"), {**LIVE, "driver.ApplicationName": "my-app"}, HolderKind.CONNECTOR),
        (process("x"), {"database.user": "${file:/s:user}"}, HolderKind.UNKNOWN),
        (process("postgres", "psql"), {"database.user": "${file:/s:user}"}, HolderKind.UNKNOWN),
        (process("x", "psql"), None, HolderKind.UNKNOWN),
        (process("shop_cdc"), None, HolderKind.CONNECTOR),
        (process("x"), None, HolderKind.UNKNOWN),
        (process(application=""), LIVE, HolderKind.CONNECTOR),
    ],
)
def test_process_using_the_slot_is_identified_by_its_user_and_application_name(
    found: Sender, config: dict[str, str] | None, expected: HolderKind
) -> None:
    assert holder_kind(found, config, expected_user="shop_cdc") is expected


@pytest.mark.parametrize(
    ("worker", "running", "expected"),
    [
        ("10.0.0.8:8083", False, HolderKind.UNKNOWN),
        ("10.0.0.8:8083", True, HolderKind.CONNECTOR),
        ("10.0.0.7:8083", False, HolderKind.CONNECTOR),
        ("connect:8083", False, HolderKind.CONNECTOR),
        ("127.0.0.1:8083", False, HolderKind.CONNECTOR),
    ],
)
def test_slot_readers_ip_is_compared_with_the_connect_worker_only_if_the_task_is_down(
    worker: str, running: bool, expected: HolderKind
) -> None:
    assert holder_kind(process(), LIVE, worker=worker, running=running) is expected
