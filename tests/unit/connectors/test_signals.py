"""Signals that ask a loop to end."""

from __future__ import annotations

import signal
import threading

import pytest

from outbox_connectors.shared.service.signals import Stopping
from support.waiting import until


@pytest.mark.usefixtures("heeded_hang_up")
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_a_stop_signal_does_not_deadlock_when_the_main_thread_holds_the_lock(number: signal.Signals) -> None:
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


def test_previous_signal_handlers_are_restored_on_exit() -> None:
    before = signal.getsignal(signal.SIGTERM)
    with Stopping(lambda: None):
        assert signal.getsignal(signal.SIGTERM) != before
    assert signal.getsignal(signal.SIGTERM) == before


def test_installing_shutdown_signal_handlers_leaves_an_ignored_sighup_ignored() -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with Stopping(lambda: None):
            assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    finally:
        signal.signal(signal.SIGHUP, before)
