"""Signals that ask a loop to end."""

from __future__ import annotations

import signal
import threading

import pytest

from outbox_connectors.shared.service.signals import Stopping
from support.waiting import until


@pytest.mark.usefixtures("heeded_hang_up")
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_a_signal_that_comes_inside_a_wait_does_not_wait_for_itself(number: signal.Signals) -> None:
    """Event.wait and Event.set take one lock; the handler runs on the thread that holds it."""
    held, told = threading.Lock(), threading.Event()

    def stop() -> None:
        with held:
            told.set()

    with Stopping(stop) as stopping:
        with held:
            signal.raise_signal(number)
            assert not told.is_set()
        until(told.is_set, "the word to stop")
    assert stopping.received == number.name


def test_what_signals_did_before_they_do_again() -> None:
    before = signal.getsignal(signal.SIGTERM)
    with Stopping(lambda: None):
        assert signal.getsignal(signal.SIGTERM) != before
    assert signal.getsignal(signal.SIGTERM) == before


def test_a_hang_up_that_is_ignored_stays_ignored() -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with Stopping(lambda: None):
            assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    finally:
        signal.signal(signal.SIGHUP, before)
