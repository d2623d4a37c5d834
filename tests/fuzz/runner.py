"""Run a check on generated examples, each within limits of time and memory.

In a test run a fuzzer checks the same examples every time, and stops early when its share of two minutes is
used up. In `make soak` it checks examples chosen by OUTBOX_SEED for its share of an hour.

A busy machine must not look like a hang. So an example has 10 s of processor time, and the usual patience of
tests on the clock. Only the long form also limits the time that a command spends waiting to 10 s.
"""

from __future__ import annotations

import io
import itertools
import json
import os
import re
import signal
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, redirect_stderr, redirect_stdout, suppress
from pathlib import Path
from typing import Final, NoReturn, TypeVar

import pytest
from hypothesis import strategies as st
from hypothesis.internal.conjecture import providers
from hypothesis.internal.constants_ast import Constants

from conformance.strategies import drawn
from outbox_connectors.errors import ExitCode
from outbox_connectors.shared.service.signals import Interruption
from outbox_pipeline import cli
from support.run_length import LONG, SEED, sized
from support.waiting import PATIENCE_SECONDS

Example = TypeVar("Example")

FUZZERS: Final = 8
SHARE_SECONDS: Final = float(os.environ.get("OUTBOX_FUZZ_SECONDS", sized(120, 3600))) / FUZZERS
HANG_SECONDS: Final = 10.0
MAX_GROWTH_MB: Final = 230  # 300 MB, less what a process has after its imports
DRAWN_AT_ONCE: Final = 50
MAX_VIOLATIONS: Final = 10
SECRET: Final = "hunter2-and-more"


class Hang(BaseException):
    """An example takes too long. Not an Exception, so that the code under test does not handle it."""


def fuzz(
    strategy: st.SearchStrategy[Example],
    check: Callable[[Example], object],
    examples: int,
    regressions: Sequence[Example] = (),
) -> None:
    """Check `examples` examples, or in the long form as many as time allows; fail with each violation.

    `regressions` are examples that once failed; they are checked first.
    """
    deadline, count = time.monotonic() + SHARE_SECONDS, 0
    violations: dict[str, str] = {}
    generated = itertools.islice(_examples(strategy), None if LONG else examples)
    for example in itertools.chain(regressions, generated):
        count += 1
        try:
            with _time_limit(), _memory_limit():
                check(example)
        except (Exception, Hang) as error:
            trace = "".join(part[:600] for part in traceback.format_exception(error, limit=-4, chain=False))
            violations.setdefault(repr(error)[:70], f"example {count}: {_abridged(example)}\n{trace}")
        if time.monotonic() > deadline or len(violations) >= MAX_VIOLATIONS:
            break
    print(f"seed {SEED}: {count:,} examples, {len(violations)} violations")
    if violations:
        pytest.fail("\n".join(violations.values()).encode("ascii", "replace").decode(), pytrace=False)


def _abridged(example: object) -> str:
    return re.sub(r"(.{1,12}?)\1{20,}", r"\1\1...", ascii(example)[:500_000])[:1000]


def _examples(strategy: st.SearchStrategy[Example]) -> Iterator[Example]:
    for number in itertools.count():
        # Hypothesis also draws literals of the imported modules, and those depend on the other tests.
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(providers, "_get_local_constants", Constants)
            providers.CONSTANTS_CACHE.cache.clear()
            batch = drawn(strategy, DRAWN_AT_ONCE, SEED * 1_000_000 + number)
        yield from batch


def _raise_hang(*_: object) -> NoReturn:
    raise Hang


@contextmanager
def _time_limit() -> Iterator[None]:
    before = signal.signal(signal.SIGPROF, _raise_hang)
    timer = threading.Timer(PATIENCE_SECONDS, signal.pthread_kill, (threading.get_ident(), signal.SIGPROF))
    timer.start()
    signal.setitimer(signal.ITIMER_PROF, HANG_SECONDS)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        timer.cancel()
        signal.signal(signal.SIGPROF, before)


@contextmanager
def _memory_limit() -> Iterator[None]:
    clear_refs = Path("/proc/self/clear_refs")
    if not clear_refs.exists():  # only Linux has it
        yield
        return

    clear_refs.write_text("5")  # resets the peak, see proc(5)
    before = _peak_mb()
    yield
    growth = _peak_mb() - before
    assert growth < MAX_GROWTH_MB, f"memory grew by {growth} MB"


def _peak_mb() -> int:
    return int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]) // 1000


def _seconds_without_processor() -> float:
    """Return how long the threads of this process have waited for a processor."""
    nanoseconds = 0
    for task in Path("/proc/self/task").glob("*"):
        with suppress(OSError):
            nanoseconds += int((task / "schedstat").read_text().split()[1])
    return nanoseconds / 1e9


def assert_printable(text: str) -> None:
    """Fail if a text holds anything but printable characters and line ends."""
    assert text.replace("\n", "").isprintable(), "a control character is printed"


def outboxctl(*arguments: str) -> int:
    """Run a command in this process, check what holds for every command, and return its exit code."""
    streams = io.BytesIO(), io.BytesIO()
    stdout = io.TextIOWrapper(streams[0], "utf-8", write_through=True)
    stderr = io.TextIOWrapper(streams[1], "utf-8", "backslashreplace", write_through=True)
    began, delayed = time.monotonic(), _seconds_without_processor()
    with redirect_stdout(stdout), redirect_stderr(stderr):
        code = cli.run(list(arguments), Interruption())
    seconds = time.monotonic() - began - max(0.0, _seconds_without_processor() - delayed)
    out, err = (stream.getvalue().decode() for stream in streams)
    assert not LONG or seconds < HANG_SECONDS, "the command hangs"
    assert "internal error" not in err, err[err.index("internal error") :]
    assert code in set(ExitCode)
    assert SECRET not in out + err, "a secret is printed"
    assert_printable(out + err)
    _, *errors = f"\n{err}".removesuffix("\n").split("\nerror: ")
    # A command that reads connectors from several files reports an error for each of them.
    assert len(errors) <= max(1, arguments.count("--file")), "too many errors are printed"
    for error in errors:
        assert "\n" not in error, "an error has more than one line"
        assert len(error) < 10_000, "an error is too long"
    if arguments[0] == "--json" and out and "tail" not in arguments:
        json.loads(out)
    return code
