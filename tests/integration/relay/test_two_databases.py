"""A physical copy never locks out the original's relay. If both publish, both report it."""

from __future__ import annotations

import json
from dataclasses import replace
from subprocess import Popen

import pytest
from psycopg.conninfo import make_conninfo

from fixtures.relay import NewRelayed, Relayed
from outbox_connectors.errors import ExitCode
from outbox_pipeline import outbox
from outbox_pipeline.destinations.kafka import progress
from outbox_pipeline.relay import other_databases
from support.database_copies import physical_copy
from support.harness import Site, overlaid
from support.network_proxy import network_proxy
from support.scraped_relays import ScrapedRelays
from support.waiting import PATIENCE_SECONDS, until

pytestmark = pytest.mark.slow

ALARM = "is also being published from"


def on_port(relayed: Relayed, port: int) -> Relayed:
    """Return the same pipeline with another port for PostgreSQL. Both share one ledger."""
    conninfo = make_conninfo(relayed.site.database.conninfo, port=port)
    document = overlaid(relayed.site.document, {"postgres": {"admin": conninfo}})
    path = relayed.path.with_name(f"database-{port}.yaml")
    path.write_text(json.dumps(document))
    return replace(relayed, site=Site(replace(relayed.site.database, conninfo=conninfo), document), path=path)


def port_of(relayed: Relayed) -> int:
    return int(relayed.site.database.server.environ["PGPORT"])


def log_of(relays: ScrapedRelays, port: int) -> str:
    return relays.relayed.path.with_name(f"{port}.log").read_text()


def deliver(relayed: Relayed, key: str) -> None:
    with relayed.connect() as conn, conn.transaction():
        outbox.add_many(conn, relayed.events([key]))
    relayed.await_left(0)


def stop(process: Popen[str]) -> str:
    process.terminate()
    out, _ = process.communicate(timeout=PATIENCE_SECONDS)
    assert process.returncode == ExitCode.OK, out
    return out


def test_a_database_copy_cannot_publish_until_the_original_idle_relay_stops(new_relayed: NewRelayed) -> None:
    original = new_relayed(stripes=1)
    process = original.start()
    deliver(original, "original")
    with physical_copy(original.site.database) as server:
        copy = on_port(original, server.port)
        copy.write(5)
        refused = copy.run("relay", "--until-empty")
        assert (refused.code, copy.left()) == (ExitCode.REFUSED, 5), refused.err
        assert f":{port_of(original)} (relay on " in refused.err

        assert ALARM not in stop(process)
        accepted = copy.run("relay", "--until-empty")
        assert (accepted.code, "warning" in accepted.err) == (ExitCode.OK, False), accepted.err
    assert original.ledger().clean


@pytest.mark.timeout(300)
def test_relays_on_two_copies_of_a_database_keep_publishing_and_report_each_other(
    new_relayed: NewRelayed,
) -> None:
    """Nothing shows which one is the original, so the test restarts the server that it is able to."""
    first = new_relayed(stripes=2)
    first.carry()
    with physical_copy(first.site.database) as server:
        second = on_port(first, server.port)
        of_first, of_second = ScrapedRelays(first), ScrapedRelays(second)
        two = of_second.start()
        for _ in range(5):
            deliver(second, "second")

        one = of_first.start()
        deliver(first, "first")
        of_first.await_values(one, other_databases=1)
        of_second.await_values(two, other_databases=1)
        for relays in (of_first, of_second):
            assert [value for name, value in relays.scrapes[-1].items() if "two_publishers" in name] == [
                "2.000000"
            ]
        assert f"{ALARM} database {first.site.database.name} at " in log_of(of_first, one)
        assert f":{server.port} (relay on " in log_of(of_first, one)
        assert f":{port_of(first)} (relay on " in log_of(of_second, two)

        for _ in range(10):
            deliver(first, "first")
        server.restart()
        deliver(second, "second")  # the relay has reconnected
        of_second.stop(two)
        server.restart()
        two = of_second.start()
        deliver(second, "second")

        assert second.run("recover", "--dry-run").code != ExitCode.REFUSED
        of_second.stop(two)
        destroyed = second.run("destroy", "--data", "--yes", "--skip", "connect")
        assert (destroyed.code, "from another database" in destroyed.err) == (ExitCode.REFUSED, True)

    of_first.await_values(one, other_databases=0)
    assert "no other database is publishing" in log_of(of_first, one)
    assert first.ledger().at_least_once


def test_several_relays_on_one_database_raise_no_alarm_about_a_database_copy(new_relayed: NewRelayed) -> None:
    source = new_relayed(stripes=2)
    with physical_copy(source.site.database) as server, network_proxy(server.port) as proxy:
        direct = on_port(source, server.port)
        proxied = on_port(source, int(proxy.address.rpartition(":")[2]))
        logged: list[str] = []
        monitor = other_databases.Monitor(direct.definition, logged.append)

        def check_until_both_stripes_are_written_twice() -> None:
            def is_written() -> bool:
                monitor.check()
                stripes = progress.read(direct.definition).values()
                return [[one.database for one in records[-2:]] for records in stripes] == [[own, own]] * 2

            with direct.connect() as conn:
                own, _ = other_databases.read_ids(conn, direct.definition)
            until(is_written, "the records of the relays", pause_seconds=0.3)
            monitor.check()
            assert (monitor.count, logged) == (0, [])

        old, new = direct.start(), proxied.start("--workers", "2")
        check_until_both_stripes_are_written_twice()
        server.restart()
        check_until_both_stripes_are_written_twice()
        assert ALARM not in stop(old)
        direct.write(20)
        direct.await_left(0)
        check_until_both_stripes_are_written_twice()
        assert ALARM not in stop(new)
    assert source.ledger().at_least_once
