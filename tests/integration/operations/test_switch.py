"""A live outbox goes from the connector to the relay and back, under load, without a gap.

Here once there and once back, the switch interrupted behind every step. `make soak` goes there and back
three times at 500 events a second, with real processes and kill -9: of the switch at every step, of the
relay, and of Kafka Connect.
"""

from __future__ import annotations

import contextlib
import json
import random
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator

import pytest

from outbox_connectors.errors import ExitCode, OutboxError, Refused
from outbox_pipeline import live_pipeline, relay
from outbox_pipeline.auditing import audit
from outbox_pipeline.relay import relay_objects
from outbox_pipeline.relay.wakeup import Waiter
from outbox_pipeline.switching import switch
from programs.switch_killed_at import POINTS, interrupt
from support.harness import Pipeline
from support.run_length import LONG, sized, soak_timeout
from support.waiting import PATIENCE_SECONDS, until
from support.workload import PROGRAMS, Workload

pytestmark = [pytest.mark.slow, soak_timeout(3600)]

ROUNDS = sized(1, 3)
RATE = sized(200, 500)
KILLS = LONG


class Site(Workload):
    """A pipeline under load whose publisher is switched."""

    def switch(self, to: str) -> None:
        """Switch in this process."""
        move = switch.move_to_relay if to == "relay" else switch.move_to_cdc
        with self.pipeline.site.admin() as conn, self.pipeline.client() as client:
            move(live_pipeline.Pipeline(conn, self.definition, print, lambda: client))

    def interrupted(self, to: str, point: str) -> None:
        """Switch as far as a point that may not be reached, and leave everything there."""
        if not KILLS:
            with interrupt(to, point, _interrupt), contextlib.suppress(Interruption):
                self.switch(to)
            return
        file = self.pipeline.folder / "switch.yaml"
        file.write_text(json.dumps(self.pipeline.site.document), "utf-8")
        process = subprocess.run(
            [sys.executable, PROGRAMS / "switch_killed_at.py", file, to, point],
            timeout=PATIENCE_SECONDS,
        )
        print(f"switch to {to}, behind '{point}': exit {process.returncode}")
        assert process.returncode in (0, -signal.SIGKILL)  # 0: an earlier one had come past the point

    def completed(self, to: str) -> None:
        """Switch; what is dead comes back meanwhile, so this may take more than one try."""
        if not KILLS:
            self.switch(to)
            return

        def done() -> bool:
            answer = self.pipeline.run("--json", "switch", "--to", to)
            print(answer.out, answer.err)
            return answer.code == 0

        until(done, f"the switch to {to}", pause_seconds=1)


class Interruption(Exception):
    """What ends a switch in its middle."""


def _interrupt() -> None:
    raise Interruption


@contextlib.contextmanager
def relaying(site: Site) -> Iterator[None]:
    """Relay as a fleet would that starts again whatever happens."""
    stop, waiter = threading.Event(), Waiter()
    settings = relay.RelaySettings()

    def work() -> None:
        while not stop.is_set():
            try:
                relay.run(site.definition, settings, on_progress=print, stop=stop, waiter=waiter)
            except Refused as refused:  # the connector is live again, or about to be
                print(refused)
                return
            except OutboxError as error:
                print(error)

    thread = threading.Thread(target=_killed_relay if KILLS else work, args=(site, stop) if KILLS else ())
    thread.start()
    try:
        yield
    finally:
        stop.set()
        waiter.wake()
        thread.join()


def _killed_relay(site: Site, stop: threading.Event) -> None:
    """Run relays as processes and kill them at random."""
    chance = random.Random(20261130)
    while not stop.is_set():
        with site.pipeline.start("relay", "--workers", "2") as process:
            stop.wait(chance.uniform(3, 8))
            process.kill()
            process.communicate()


def _kill_connect(site: Site) -> None:
    """Kill Kafka Connect in the middle of the next switch, and start it again."""
    if not KILLS:
        return
    server = site.database.server
    server.kill("connect")
    server.start("connect")


def there_and_back(site: Site) -> None:
    switch_interrupted(site, "relay")
    with relaying(site):
        switch_interrupted(site, "cdc")


def switch_interrupted(site: Site, to: str) -> None:
    """Change the publisher: interrupted at every point, then to the end while Connect is killed."""
    for point in POINTS[to]:
        site.writer.await_more()
        site.interrupted(to, point)
    killer = threading.Thread(target=_kill_connect, args=(site,))
    killer.start()
    site.completed(to)
    killer.join()


@pytest.mark.core
def test_switching_from_connector_to_relay_and_back_under_load_loses_no_events(
    own_pipeline: Pipeline,
) -> None:
    applied = own_pipeline.run("apply", "--no-wait")
    assert applied.code == 0, applied.err
    site = Site(own_pipeline, rate=RATE, aggregate_type="order", per_transaction=5)
    with own_pipeline.site.admin() as conn:
        relay_objects.init(conn, site.definition, relay_objects.SetUpOptions(4), on_progress=print)
    with site.running():
        site.writer.start()
        try:
            for number in range(ROUNDS):
                print(f"== round {number + 1}")
                there_and_back(site)
        finally:
            site.writer.stop()
        site.check_audit(
            may_repeat=True
        )  # a switch to the connector ends workers that have a batch in flight


def test_switch_to_relay_after_a_manually_dropped_slot_creates_no_duplicates(own_pipeline: Pipeline) -> None:
    """The connector has published rows that are still there: no relay repeats them, a switch mends it."""
    pipeline = own_pipeline
    assert pipeline.run("apply", "--no-wait").code == 0
    with pipeline.site.admin() as conn:
        relay_objects.init(conn, pipeline.site.definition, relay_objects.SetUpOptions(2), on_progress=print)
    stayed = pipeline.run("switch", "--to", "cdc")
    assert (stayed.code, "the connector is the publisher now" in stayed.out) == (0, True), stayed.err
    pipeline.run("send", "order", "1", "Placed", "{}")
    with pipeline.site.admin() as conn:
        assert (
            audit.audit(
                live_pipeline.Pipeline(conn, pipeline.site.definition), settle_seconds=PATIENCE_SECONDS
            ).missing
            == 0
        )
    with pipeline.client() as client:
        client.stop(pipeline.site.definition.connect.connector)
        idle = "SELECT 1 FROM pg_replication_slots WHERE slot_name = {slot} AND NOT active"
        until(lambda: pipeline.sql(idle), "the task lets go of its slot")
        pipeline.sql("SELECT pg_drop_replication_slot({slot})")
    pipeline.run("send", "order", "1", "Paid", "{}")
    refused = pipeline.run("relay", "--until-empty")
    assert (refused.code, "switch --to relay" in refused.err) == (ExitCode.REFUSED, True), refused.err
    switched = pipeline.run("--json", "switch", "--to", "relay")
    assert switched.document() == {"publisher": "relay", "rows": 1}
    relayed = pipeline.run("--json", "relay", "--until-empty")
    assert relayed.document()["published"] == 1
    books = pipeline.run("--json", "audit").document()
    assert (books["written"], books["missing_count"], books["duplicated"]) == (2, 0, 0)
    assert pipeline.run("apply", "--no-wait").code == ExitCode.OK
    assert not pipeline.sql("SELECT 1 FROM pg_replication_slots WHERE slot_name = {slot}")
