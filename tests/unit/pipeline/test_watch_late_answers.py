"""Servers answer at different times: an offset that was read before the slot proves no loss."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import Mock

import pytest

from outbox_pipeline.watch.sources.sampling import Sampler
from support.watch_samples import CONNECT, MIB, NAMES, POSTGRES, WAL, verdict


@pytest.mark.parametrize("stays", [False, True])
def test_an_offset_behind_the_slot_is_read_again(stays: bool) -> None:
    behind = replace(CONNECT, offset_lsn=WAL - MIB)
    connect = Mock(look=iter([behind, behind if stays else CONNECT]).__next__)
    sample = Sampler(NAMES, Mock(look=lambda: POSTGRES), connect, None).take()
    assert (verdict(sample).key == "offset_behind_slot") is stays
