"""A sampler closes its session to PostgreSQL, whenever the last sample ends."""

from __future__ import annotations

import threading
from typing import NoReturn

from outbox_connectors.errors import Unreachable
from outbox_pipeline.watch.sources.sampling import Sampler
from support.waiting import PATIENCE_SECONDS, until
from support.watch_samples import HEALTHY


def test_watch_closes_its_postgres_connection_when_a_query_finishes_during_shutdown() -> None:
    may_answer, closed = threading.Event(), threading.Event()
    threads: list[threading.Thread] = []

    class LateSource:
        def look(self) -> NoReturn:
            threads.append(threading.current_thread())
            may_answer.wait(PATIENCE_SECONDS)
            raise Unreachable("late")

        def close(self) -> None:
            closed.set()

    class SlowToClose:
        def look(self) -> NoReturn:
            raise Unreachable("down")

        def close(self) -> None:
            may_answer.set()
            until(lambda: threads)[0].join()

    with Sampler(HEALTHY.names, LateSource(), SlowToClose(), None) as sampler:
        sampler.take(silence_seconds=0.5)

    may_answer.set()
    assert closed.wait(PATIENCE_SECONDS)
