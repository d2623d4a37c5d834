"""A failover to a standby that lags loses effects, and the consumers apply them again without a command."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
from psycopg.conninfo import make_conninfo

from fixtures.consumer import Bench
from fixtures.pooler import pgbouncer
from local_stack.layout import REPOSITORY
from support.database_copies import physical_copy
from support.kafka_admin import administrator
from support.network_proxy import NetworkProxy, network_proxy
from support.waiting import PATIENCE_SECONDS, until

PROGRAM = REPOSITORY / "tests" / "programs" / "failover_consumer.py"
END_SESSIONS = (
    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
    "WHERE datname = current_database() AND pid <> pg_backend_pid() AND backend_type = 'client backend'"
)
KEYS = 30
LOST = 100  # effects that the standby lacks, at least


@dataclass(frozen=True, slots=True)
class Servers:
    """A primary and its asynchronous standby. Clients connect to `endpoint`, as with a managed database."""

    primary: Bench
    standby: Bench
    standby_port: int
    endpoint: NetworkProxy
    replication: NetworkProxy

    def fail_over(self) -> int:
        """Let the standby fall behind, and promote it. Returns the number of effects that it has."""
        self.replication.is_cut = True
        until(lambda: count_effects(self.primary) >= count_effects(self.standby) + LOST, "the lag")
        self.standby.query("SELECT pg_promote(true, %s)", int(PATIENCE_SECONDS))
        kept = count_effects(self.standby)
        self.endpoint.target = self.standby_port
        self.primary.query(END_SESSIONS)
        return kept


def count_effects(bench: Bench) -> int:
    return int(bench.query("SELECT count(*) FROM effect")[0][0])


def has_two_readers(bench: Bench) -> bool:
    admin = administrator({"bootstrap.servers": bench.server.kafka})
    group = admin.describe_consumer_groups([bench.topic])[bench.topic].result(PATIENCE_SECONDS)
    return sum(bool(member.assignment.topic_partitions) for member in group.members) == 2


@pytest.fixture
def servers(bench: Bench) -> Iterator[Servers]:
    port = int(bench.server.environ["PGPORT"])
    with (
        network_proxy(port) as endpoint,
        network_proxy(port) as replication,
        physical_copy(bench.database, follows=make_conninfo(bench.dsn, port=replication.port)) as copy,
    ):
        standby = replace(bench, database=replace(bench.database, conninfo=copy.conninfo))
        yield Servers(bench, standby, copy.port, endpoint, replication)


@contextmanager
def traffic(bench: Bench) -> Iterator[None]:
    def send() -> None:
        while not stop.wait(0.1):
            bench.send_next(10, keys=KEYS)

    stop, thread = threading.Event(), threading.Thread(target=send)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


@contextmanager
def consumer_process(bench: Bench, dsn: str, route: str) -> Iterator[subprocess.Popen[Any]]:
    environ = os.environ | bench.environ | {"BENCH_DSN": dsn}
    with subprocess.Popen([sys.executable, PROGRAM, route], env=environ) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.slow
@pytest.mark.parametrize("route", ["direct", pytest.param("pooler", marks=pytest.mark.needs("pgbouncer"))])
def test_no_effect_is_missing_repeated_or_out_of_order_after_a_failover_to_a_lagging_standby(
    servers: Servers, tmp_path: Path, route: str
) -> None:
    primary, standby = servers.primary, servers.standby
    with ExitStack() as stack:
        dsn = make_conninfo(primary.dsn, port=servers.endpoint.port)
        if route == "pooler":
            dsn = stack.enter_context(pgbouncer(dsn, tmp_path, size=6))
        survivor, victim = (stack.enter_context(consumer_process(primary, dsn, route)) for _ in range(2))

        with traffic(primary):
            until(lambda: has_two_readers(primary) and count_effects(standby) >= 100, "both processes work")
            kept, promoted_at = servers.fail_over(), time.monotonic()
            until(lambda: count_effects(standby) > kept, "the next effect", pause_seconds=0.01)
            print(f"{route}: the next effect came {time.monotonic() - promoted_at:.2f} s after the promotion")

            victim.kill()
            replacement = stack.enter_context(consumer_process(primary, dsn, route))
            sent = len(primary.sent)
            until(lambda: count_effects(standby) >= sent + 100, "later events")

        standby.await_effects()
        assert (survivor.poll(), replacement.poll()) == (None, None)

    assert count_effects(primary) >= kept + LOST
    standby.applied_once()
    standby.applied_in_order()
