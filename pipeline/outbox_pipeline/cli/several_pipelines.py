"""Run a command for several pipelines at once, and combine their errors and exit codes."""

from __future__ import annotations

import os
import resource
import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final, TypeVar

from outbox_connectors.definition import Definition
from outbox_connectors.definition_file.loading import DefinitionSet, load_all
from outbox_connectors.errors import Failed, OutboxError
from outbox_connectors.shared.service import background_thread
from outbox_pipeline.cli import Invocation, as_own_error, output
from outbox_pipeline.cli.disk_sizes import with_disk_sizes
from outbox_pipeline.watch.run.turns import Turns

SWITCH_SECONDS: Final = 0.1  # every thread that waits for the GIL wakes this often; the default is 5 ms
OPEN_FILES: Final = 65_536
# Each pipeline must open all its connections within a short timeout. With more concurrency, or a shorter
# delay before a pipeline is treated as blocked, some would time out waiting for this process and appear
# unreachable.
COMMANDS_AT_ONCE: Final = 4
COMMAND_SILENT_SECONDS: Final = 2.5

Answer = TypeVar("Answer")


def load(invocation: Invocation) -> DefinitionSet:
    """Load the definitions from their files, or derive them from a cluster's connectors.

    This also prepares the whole process for hundreds of threads and connections: it lengthens Python's thread
    switch interval, and raises the limit of open files if it can.
    """
    sys.setswitchinterval(SWITCH_SECONDS)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    allowed = OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, OPEN_FILES)
    with suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, allowed), hard))

    if invocation.observes:
        loaded = invocation.observer().fetch_definitions()
    else:
        loaded = load_all(invocation.files, os.environ)
    return replace(loaded, definitions=with_disk_sizes(loaded.definitions, invocation.disk_sizes))


def run_each(
    invocation: Invocation, work: Callable[[Definition, Turns], Answer]
) -> tuple[list[tuple[Definition, Answer]], dict[str, OutboxError]]:
    """Run `work` for each pipeline in its own thread, a few at a time, and wait for all of them.

    Returns the results paired with their definitions, and a mapping from definition files to errors,
    including load errors. With --debug, an error from `work` is raised instead.
    """
    loaded = load(invocation)
    turns = Turns(COMMANDS_AT_ONCE, COMMAND_SILENT_SECONDS)

    def work_in_turn(definition: Definition) -> Answer:
        with turns:
            return work(definition, turns)

    errors: dict[str, OutboxError] = dict(loaded.rejected)
    results = []
    futures = [
        background_thread.start(partial(work_in_turn, definition)) for definition in loaded.definitions
    ]
    for definition, future in zip(loaded.definitions, futures, strict=True):
        try:
            results.append((definition, future.result()))
        except Exception as error:
            if invocation.debug:
                raise
            errors[definition.source] = _as_outbox_error(as_own_error(error))
    return results, errors


def _as_outbox_error(error: Exception) -> OutboxError:
    if isinstance(error, OutboxError):
        return error
    remedy = "rerun the command for this file with --debug, and report the error"
    return Failed(f"internal error: {type(error).__name__}: {error}", remedy=remedy)


def error_lines(errors: Mapping[str, OutboxError]) -> list[output.Line]:
    """Return one line for each definition file's error."""
    return [output.error_line(error.in_file(file)) for file, error in errors.items()]


def exit_code(codes: Iterable[int], errors: Mapping[str, OutboxError]) -> int:
    """Combine the exit codes and errors of several pipelines into the most important exit code."""
    return output.most_important([*codes, *(error.exit_code for error in errors.values())])
