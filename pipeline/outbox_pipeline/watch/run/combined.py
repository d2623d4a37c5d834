"""Monitor several pipelines in one process.

Each pipeline has its own threads and connections, so a slow pipeline does not delay the others.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import wait
from contextlib import ExitStack
from functools import partial

from outbox_connectors.definition import Definition
from outbox_connectors.definition_file.loading import DefinitionSet
from outbox_connectors.errors import Failed, OutboxError
from outbox_connectors.shared.service import background_thread
from outbox_connectors.shared.service.http_port import Reply, listen_address
from outbox_connectors.shared.service.signals import WAKE_SECONDS
from outbox_pipeline.watch.assessment import Assessment
from outbox_pipeline.watch.output.serve import CombinedPages, StatusServer
from outbox_pipeline.watch.run.live import RunningWatch
from outbox_pipeline.watch.run.turns import Turns

START_GAP_SECONDS = 0.1  # between two pipelines, so that they do not all connect and sample at once
# First samples and maintenance open connections, and cost several times as much as a later sample. They
# become due for all pipelines at once. Without this limit, healthy servers would appear to time out.
COSTLY_AT_ONCE = 2
COSTLY_SILENT_SECONDS = 5.0  # on a busy machine, a login can take this long
RESTART_SECONDS = 30.0

# Creates a pipeline's watch, and the callback that receives its assessments.
NewWatch = Callable[[Definition], tuple[RunningWatch, Callable[[Assessment], None]]]


class CombinedWatch:
    """Runs one watch per pipeline.

    A watch that fails is logged and restarted while the others keep running.

    `stop` may be called from a signal handler or another thread.
    """

    def __init__(self, loaded: DefinitionSet, new_watch: NewWatch, report: Callable[[str], None]) -> None:
        self._definitions, self._new_watch, self._report = loaded.definitions, new_watch, report
        self._costly = Turns(COSTLY_AT_ONCE, COSTLY_SILENT_SECONDS)
        self._answering, self._silent = Turns(), Turns()
        self._stopped = threading.Event()
        self._running: dict[str, RunningWatch] = {}
        self._errors: dict[str, OutboxError] = dict(loaded.rejected)

    def stop(self) -> None:
        """Ask all watches to stop, without waiting for `run` to return."""
        self._stopped.set()
        for watch in self._running.copy().values():
            watch.stop()

    def run(self, serve: str) -> None:
        """Monitor all pipelines until `stop` is called.

        If `serve` (HOST:PORT) is set, their status is served over HTTP. Raises Failed if the port is in use.
        """
        with ExitStack() as stack:
            if serve:
                server = StatusServer(self.reply, *listen_address(serve, "--serve"))
                self._report(f"serving {stack.enter_context(server).url}")
            watching = [
                background_thread.start(partial(self._keep_watching, definition, number * START_GAP_SECONDS))
                for number, definition in enumerate(self._definitions)
            ]
            for watcher in watching:
                while not wait([watcher], WAKE_SECONDS).done:
                    pass  # a signal may be waiting for this thread to wake
                watcher.result()

    def reply(self, path: str) -> Reply:
        sites = {name: watch.pages for name, watch in self._running.copy().items()}
        errors = self._errors.copy()
        starting = [
            one.pipeline
            for one in self._definitions
            if one.pipeline not in sites and one.source not in errors
        ]
        return CombinedPages(sites, errors, starting).reply(path)

    def _keep_watching(self, definition: Definition, pause_seconds: float) -> None:
        """Watch a pipeline until `stop` is called, beginning after `pause_seconds`.

        If the watch fails, the error is logged and shown on the status pages. A new watch then starts after
        RESTART_SECONDS.
        """
        while not self._stopped.wait(pause_seconds):
            pause_seconds = RESTART_SECONDS
            try:
                self._watch(definition)
            except Exception as error:
                failure = (
                    error if isinstance(error, OutboxError) else Failed(f"{type(error).__name__}: {error}")
                )
                self._errors[definition.source] = failure
                self._report(
                    f"{definition.pipeline}: watch failed, restarting in {RESTART_SECONDS:g} s: {failure}"
                )

    def _turns_of(self, watch: RunningWatch) -> Turns:
        """Choose the queue in which a pipeline's monitor waits to take its next sample.

        Pipelines with an unresponsive server share a separate queue, so that they cannot delay the healthy
        pipelines. First samples and maintenance share a queue with a lower concurrency limit.
        """
        answer = watch.state.answer
        if answer is None:
            return self._costly
        return self._silent if answer.facts.sample.unreachable else self._answering

    def _watch(self, definition: Definition) -> None:
        """Create a pipeline's watch and run it until it stops. Raises Failed if one of its threads fails."""
        watch, show = self._new_watch(definition)
        self._running[definition.pipeline] = watch
        self._errors.pop(definition.source, None)
        try:
            if not self._stopped.is_set():  # otherwise `stop` may have missed this watch
                watch.run(show, partial(self._turns_of, watch), lambda: self._costly)
        finally:
            del self._running[definition.pipeline]
        if watch.failure:
            raise Failed(watch.failure)
