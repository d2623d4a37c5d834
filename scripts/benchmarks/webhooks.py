"""How fast one worker delivers webhooks, and what an endpoint that hangs costs the other nine."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import socket
import threading
import time
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import psycopg
from aiohttp import web

from benchmarks.figures import Figure, Goal, Work
from benchmarks.rounds import Bench, Measured
from outbox_consumers import Job
from outbox_consumers.inbox import job_tables, schema
from outbox_consumers.webhooks import DeliveryPolicy, Endpoints, Webhooks, webhook_tables
from outbox_consumers.webhooks.dispatch import FanOut

TABLE = "hooks"
WORK = Work("webhooks to nine endpoints", "deliveries/s")
# The reference has the same backlog for the tenth endpoint, and spends no time on delivering it either.
PAUSED, HANGING = "a tenth is paused", "a tenth hangs for 30 s"
KEYS = 500
HANG_SECONDS = 30
TIMEOUT_SECONDS = 300

GOALS = (Goal(WORK, PAUSED, at_least=0.95, variant=HANGING),)


def measure(bench: Bench) -> list[Figure]:
    """Deliver the same backlog with both variants in turn, to a receiver in another process."""
    os.environ["BENCH_WEBHOOK_SECRET"] = f"whsec_{b64encode(os.urandom(32)).decode()}"
    dsn, events = bench.servers.dsn("billing"), bench.events(1500)
    return bench.alternate({one: partial(_turn, dsn, one, events) for one in (PAUSED, HANGING)}, 3)


def _turn(dsn: str, variant: str, events: int) -> Measured:
    app = Webhooks("bench", dsn=dsn, table=TABLE, policy=DeliveryPolicy(allow_networks=["127.0.0.1/32"]))
    worker = threading.Thread(target=app.work, daemon=True)
    with _receiver() as url:
        _fill(dsn, url, variant, events)
        worker.start()
        try:
            first, begun = _wait_for(app, 1)
            last, ended = _wait_for(app, 9 * events)
        finally:
            app.stop()
    worker.join()
    return {WORK: (last - first) / (ended - begun)}


def _wait_for(app: Webhooks, deliveries: int) -> tuple[int, float]:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while app.counters.done < deliveries:
        if time.monotonic() > deadline:
            raise TimeoutError(f"only {app.counters.done:,} of {deliveries:,} webhooks were delivered")
        time.sleep(0.01)
    return app.counters.done, time.monotonic()


def _fill(dsn: str, url: str, variant: str, events: int) -> None:
    with psycopg.connect(dsn, autocommit=True) as conn:
        schema.apply(conn, [*schema.steps(TABLE), *job_tables.steps(TABLE), *webhook_tables.steps(TABLE)])
        conn.execute("TRUNCATE hooks_job, hooks_webhook_endpoint, hooks_webhook_attempt")
        endpoints = Endpoints(conn, TABLE)
        for name in (*"123456789", "tenth"):
            endpoints.add(
                name, f"{url}/{name}", events=["*"], secret="${env:BENCH_WEBHOOK_SECRET}", allow_http=True
            )
        if variant == PAUSED:
            endpoints.pause("tenth")
        jobs = (Job("OrderPlaced", {"n": n, "note": "x" * 200}, key=str(n % KEYS)) for n in range(events))
        FanOut(TABLE, notify=False).enqueue(conn, [job.event() for job in jobs])


@contextmanager
def _receiver() -> Iterator[str]:
    context = multiprocessing.get_context("fork")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        process = context.Process(target=_serve, args=(listener,), daemon=True)
        process.start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            process.kill()
            process.join()


def _serve(listener: socket.socket) -> None:
    async def answer(request: web.Request) -> web.Response:
        await request.read()
        if request.path == "/tenth":
            await asyncio.sleep(HANG_SECONDS)
        return web.Response(status=204)

    app = web.Application()
    app.router.add_post("/{name}", answer)
    web.run_app(app, sock=listener, backlog=1024, access_log=None, print=None)
