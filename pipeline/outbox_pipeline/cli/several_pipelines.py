"""Run a command for several pipelines at once, and combine their errors and exit codes."""

from __future__ import annotations

import os
import resource
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final, TypeVar

from outbox_connectors.definition import Definition
from outbox_connectors.definition_set import DefinitionSet, load_all
from outbox_connectors.errors import ExitCode, Failed, OutboxError
from outbox_pipeline.cli import Invocation, as_own_error, output
from outbox_pipeline.provision import background_thread

AT_ONCE: Final = 16  # with more, pipelines spend their time limits waiting for this process
SLOW_SECONDS: Final = 1.0  # a pipeline that takes longer waits for a server, and no longer counts
OPEN_FILES: Final = 65_536
# The first of these that applies to any pipeline is the exit code.
PRECEDENCE: Final = (
    ExitCode.USAGE,
    ExitCode.CRITICAL,
    ExitCode.UNREACHABLE,
    ExitCode.REFUSED,
    ExitCode.FAILED,
    ExitCode.WARNING,
    ExitCode.DIFFERENT,
    ExitCode.OK,
)

Result = TypeVar("Result")


class Turns:
    """Lets AT_ONCE threads work inside `with`. One that hangs holds up the next for SLOW_SECONDS at most."""

    def __init__(self) -> None:
        self._queue = threading.Lock()  # held by the thread that is next
        self._freed = threading.Condition()
        self._slow_at: dict[int, float] = {}

    def __enter__(self) -> None:
        with self._queue, self._freed:
            now = time.monotonic()
            while len(busy := [at for at in self._slow_at.values() if at > now]) >= AT_ONCE:
                self._freed.wait(min(busy) - now)
                now = time.monotonic()
            self._slow_at[threading.get_ident()] = now + SLOW_SECONDS

    def __exit__(self, *_: object) -> None:
        with self._freed:
            del self._slow_at[threading.get_ident()]
            self._freed.notify()

    def sleep(self, seconds: float) -> None:
        """Let another thread work during a pause, then wait for the next turn."""
        self.__exit__()
        time.sleep(seconds)
        self.__enter__()


def load(invocation: Invocation) -> DefinitionSet:
    """Read the files and folders of -f, and allow this process the connections of that many pipelines."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    allowed = OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, OPEN_FILES)
    with suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, allowed), hard))
    return load_all(invocation.files, os.environ)


def run_each(
    invocation: Invocation, work: Callable[[Definition, Turns], Result]
) -> tuple[list[tuple[Definition, Result]], dict[str, OutboxError]]:
    """Run `work` for every pipeline, each in a thread. Return the results, and the errors by file."""
    found, turns = load(invocation), Turns()

    def in_turn(definition: Definition) -> Result:
        with turns:
            return work(definition, turns)

    errors: dict[str, OutboxError] = dict(found.rejected)
    results = []
    futures = [background_thread.start(partial(in_turn, definition)) for definition in found.definitions]
    for definition, future in zip(found.definitions, futures, strict=True):
        try:
            results.append((definition, future.result()))
        except Exception as error:
            if invocation.debug:
                raise
            errors[definition.source] = _described(as_own_error(error))
    return results, errors


def _described(error: Exception) -> OutboxError:
    if isinstance(error, OutboxError):
        return error
    remedy = "run again for this file with --debug and report it"
    return Failed(f"internal error: {type(error).__name__}: {error}", remedy=remedy)


def print_errors(errors: Mapping[str, OutboxError]) -> None:
    """Print one line for each file on stderr."""
    for file, error in errors.items():
        output.error(error.in_file(file))


def exit_code(codes: Iterable[int], errors: Mapping[str, OutboxError]) -> int:
    """Combine the exit codes of the pipelines and of the errors. Pure."""
    every = [*codes, *(error.exit_code for error in errors.values())]
    return min(every, key=PRECEDENCE.index, default=ExitCode.OK)
