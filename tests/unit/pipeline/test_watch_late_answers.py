"""Servers answer at different times: the order in which offset, slot and WAL were read proves no loss."""

from __future__ import annotations

import threading
from dataclasses import replace
from unittest.mock import Mock

import pytest

from outbox_pipeline.watch.sources.sample import PostgresSample
from outbox_pipeline.watch.sources.sampling import Sampler
from support.watch_samples import CONNECT, MIB, NAMES, POSTGRES, WAL, verdict


@pytest.mark.parametrize("stays", [False, True])
def test_watch_rereads_a_connector_offset_that_is_behind_the_slot_before_reporting_it(stays: bool) -> None:
    behind = replace(CONNECT, offset_lsn=WAL - MIB)
    connect = Mock(look=iter([behind, behind if stays else CONNECT]).__next__)
    sample = Sampler(NAMES, Mock(look=lambda: POSTGRES), connect, None).take()
    assert (verdict(sample).key == "offset_behind_slot") is stays


def with_wal_at(position: int) -> PostgresSample:
    return replace(POSTGRES, server=replace(POSTGRES.server, wal_position=position))


@pytest.mark.parametrize("stays", [False, True])
def test_watch_rereads_the_wal_position_if_the_connector_offset_is_ahead_of_it(stays: bool) -> None:
    """A busy server goes on writing while Kafka Connect takes its time to answer."""
    offset = WAL + 100 * MIB
    postgres = Mock(look=iter([POSTGRES, POSTGRES if stays else with_wal_at(offset)]).__next__)
    connect = Mock(look=lambda: replace(CONNECT, offset_lsn=offset))
    sample = Sampler(NAMES, postgres, connect, None).take()
    assert (verdict(sample).key == "history_diverged") is stays


def test_watch_does_not_reuse_a_late_postgres_response_in_its_next_check() -> None:
    """Beside the newer offset of the first sample, it would show a WAL that has gone backwards."""
    positions, may_answer = iter([WAL, WAL + MIB]), threading.Event()

    def look() -> PostgresSample:
        may_answer.wait()
        return with_wal_at(next(positions))

    sampler = Sampler(NAMES, Mock(look=look), None, None)
    assert "postgres" in {server.source for server in sampler.take(silence_seconds=0.05).unreachable}
    threading.Timer(0.05, may_answer.set).start()
    assert sampler.take().postgres == with_wal_at(WAL + MIB)
