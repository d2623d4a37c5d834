"""A copy of the database has the original's definition, Kafka and Connect, and must leave them alone."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from fixtures.provision import Pipeline
from fixtures.relay import Relayed
from outbox_connectors.errors import ExitCode
from outbox_pipeline import outbox
from outbox_pipeline.connect.registration import is_working
from outbox_pipeline.servers.kafka.topic_reader import arrival
from support.database_copies import at, from_template, physical_copy
from support.pages import code
from support.waiting import PATIENCE_SECONDS, until

REPLAY = ("replay", "--aggregate-type", "order", "--reason", "a test")
OF_A_CONNECTOR = (
    ("recover",),
    ("recover", "--dry-run"),
    ("destroy", "--yes", "--data"),
    ("apply",),
    ("switch", "--to", "relay"),
    ("switch", "--to", "cdc"),
    ("reshard", "2"),
    REPLAY,
    ("connectors", "pause"),
    ("connectors", "resume"),
    ("connectors", "stop", "--force"),
    ("connectors", "restart", "--force"),
    ("connectors", "register", "--accept-change", "--force"),
    ("connectors", "delete", "--yes"),
    ("connectors", "offsets", "reset", "--yes", "--accept-loss"),
    ("connectors", "offsets", "set", "0/1", "--yes", "--accept-loss"),
)


def write(pipeline: Pipeline, count: int = 3) -> list[str]:
    with pipeline.site.database.connect() as conn, conn.transaction():
        return [
            str(outbox.add(conn, {}, aggregate_type="order", aggregate_id=str(number), event_type="Placed"))
            for number in range(count)
        ]


def on_kafka(pipeline: Pipeline) -> Counter[str]:
    reader = Relayed(pipeline.site, pipeline.folder / "none.yaml")
    return Counter(filter(None, (arrival(message).header("id") for message in reader.read())))


def deliver(pipeline: Pipeline) -> list[str]:
    ids = write(pipeline)
    until(lambda: set(ids) <= set(on_kafka(pipeline)), "the events arrive")
    return ids


def refuses(copy: Pipeline, *commands: tuple[str, ...], because: str) -> None:
    for command in commands:
        done = copy.run(*command)
        assert (command, done.code, because in done.err) == (command, ExitCode.REFUSED, True), done.err


def says_other_database(copy: Pipeline) -> None:
    status = copy.run("--json", "status", "--interval", "0.2").document()
    assert (status["verdict"], status["severity"], status["findings"]) == ("other_database", "critical", [])
    assert status["next_step"]["commands"] == []


@contextmanager
def repeating(pipeline: Pipeline, *command: str) -> Iterator[None]:
    """Run a service of outboxctl, and write events all the time."""
    process, stop = pipeline.start(*command), threading.Event()

    def keep_writing() -> None:
        while not stop.wait(0.2):
            write(pipeline, 1)

    writer = threading.Thread(target=keep_writing)
    writer.start()
    try:
        yield
    finally:
        stop.set()
        writer.join()
        process.terminate()
        process.communicate(timeout=PATIENCE_SECONDS)


@pytest.fixture
def production(own_pipeline: Pipeline) -> Pipeline:
    applied = own_pipeline.run("apply", "--no-wait")
    assert applied.code == 0, applied.err
    return own_pipeline


@pytest.fixture
def staging(production: Pipeline) -> Iterator[Pipeline]:
    """A copy from a template, with the original's definition but for the database's name."""
    name = f"{production.site.database.name}_copy"
    assert production.run("connectors", "stop").code == 0
    with from_template(production, name):
        assert production.run("connectors", "resume", "--wait", "0").code == 0
        yield at(production, name)


@pytest.mark.slow
def test_a_copy_changes_nothing_of_the_original(production: Pipeline, staging: Pipeline) -> None:
    write(staging)
    refuses(
        staging, *OF_A_CONNECTOR, ("relay", "--init"), because="set up on another database of this server"
    )
    says_other_database(staging)
    assert staging.plan() == {f"database {staging.site.database.name}": "blocked"}

    staging.sql("COMMENT ON TABLE outbox_checkpoint IS NULL")  # as after pg_dump --no-comments
    refuses(
        staging,
        ("recover",),
        ("destroy", "--yes", "--data", "--skip", "connect"),
        because="reads another database",
    )
    destroyed = staging.run("destroy", "--yes", "--data", "--skip", "connect", "--skip", "kafka")
    assert (destroyed.code, (destroyed.out + destroyed.err).count("public.outbox_dedup")) == (0, 1)
    assert sorted(deliver(production)) == sorted(on_kafka(production))


@pytest.mark.slow
def test_the_guide_gives_a_copy_a_pipeline_of_its_own(production: Pipeline, staging: Pipeline) -> None:
    name = f"{production.site.definition.pipeline}_staging"
    own = staging.changed(kafka={"topic": f"{name}.{{aggregate_type}}"})
    own = Pipeline(type(own.site)(own.site.database, {**own.site.document, "pipeline": name}), own.folder)
    [statements] = code("how-to/copy-a-database", "sql")
    with own.site.database.connect() as conn:
        conn.execute(
            statements.replace("shop_outbox", production.site.definition.postgres.publication).encode()
        )
    [commands] = code("how-to/copy-a-database", "sh")
    try:
        for command in commands.splitlines():
            done = own.run(*command.split()[1:])
            assert done.code == 0, done.err
        deliver(own)
    finally:
        own.run("destroy", "--yes", "--data")
    assert sorted(deliver(production)) == sorted(on_kafka(production))


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_physical_copy_is_refused_until_it_replaces_the_original(production: Pipeline) -> None:
    delivered, name = deliver(production), production.site.database.name
    with physical_copy(production.site.database) as server:
        copy, only_admin = (
            at(production, name, server.port),
            at(production, name, server.port, connector=False),
        )
        waiting = write(copy)
        refuses(only_admin, *OF_A_CONNECTOR, because="reads another database")
        refuses(copy, ("recover",), ("apply",), because="reads another database")
        says_other_database(only_admin)

        every_second = {"heartbeat_interval": "1s"}
        with repeating(production.changed(watch=every_second), "watch", "--heartbeat-only"):
            without_api = copy.changed(connect={"managed_by": "external"}, watch=every_second)
            until(lambda: production.sql("SELECT 1 FROM outbox_heartbeat"), "the first heartbeat")
            refuses(without_api, ("destroy", "--dry-run"), REPLAY, because="is streaming, and not from slot")
            says_other_database(without_api)
        assert not set(waiting) & set(on_kafka(production))

        wrong = production.changed(postgres={"connector": {"port": server.port}})
        refuses(wrong, ("apply",), ("recover", "--moved"), because="is not the database of postgres.admin")

        moved = copy.run("recover", "--moved")
        assert moved.code == 0, moved.err
        later = deliver(copy)
        arrived = on_kafka(copy)
        assert {arrived[event_id] for event_id in (*delivered, *waiting, *later)} == {1}
        refuses(production, ("recover",), because="reads another database")

        # A failover back, to another address: the connector's server is gone, and no option is needed.
        server.stop()
        production.sql("SELECT pg_drop_replication_slot({slot})")
        waiting = write(production)
        recovered = production.run("recover")
        assert recovered.code == 0, recovered.err
        assert set(waiting + deliver(production)) <= set(on_kafka(production))


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_restore_under_another_name_and_address_takes_one_run(production: Pipeline) -> None:
    delivered, name = deliver(production), production.site.database.name
    with (
        physical_copy(production.site.database) as server,
        from_template(at(production, name, server.port), "new"),
    ):
        restored = at(production, "new", server.port)
        waiting = write(restored)
        refuses(restored, ("recover",), because="run recover --moved")
        assert restored.run("recover", "--moved", "--dry-run").code == 0
        refuses(restored, ("recover",), because="run recover --moved")
        done = restored.run("recover", "--moved")
        assert done.code == 0, done.err
        assert "if the former server still runs" in done.err
        later = deliver(restored)
        assert on_kafka(restored) == Counter([*delivered, *waiting, *later])
        with restored.client() as client:
            status = client.status(restored.site.definition.connect.connector)
        assert status is not None
        assert is_working(status)
        assert restored.plan() == {}
        assert restored.run("destroy", "--yes").code == 0


@pytest.mark.slow
def test_a_copy_of_a_relays_database_publishes_once_it_has_moved(own_pipeline: Pipeline) -> None:
    assert own_pipeline.run("relay", "--init", "--archive", "--stripes", "1").code == 0
    name = f"{own_pipeline.site.database.name}_copy"
    with from_template(own_pipeline, name):
        copy = at(own_pipeline, name)
        waiting = write(copy)
        commands = (("relay", "--until-empty"), REPLAY, ("recover",), ("destroy", "--yes", "--data"))
        refuses(copy, *commands, ("switch", "--to", "cdc"), because="run relay --init --moved")
        says_other_database(copy)
        assert not on_kafka(own_pipeline)
        assert copy.run("relay", "--init", "--archive", "--moved").code == 0
        assert copy.run("relay", "--until-empty").code == 0
        assert on_kafka(copy) == Counter(waiting)


@pytest.mark.slow
def test_a_physical_copy_does_not_publish_beside_a_working_relay(own_pipeline: Pipeline) -> None:
    assert own_pipeline.run("relay", "--init", "--archive", "--stripes", "1").code == 0
    with physical_copy(own_pipeline.site.database) as server, repeating(own_pipeline, "relay"):
        copy = at(own_pipeline, own_pipeline.site.database.name, server.port)
        tests = write(copy)
        until(lambda: own_pipeline.sql("SELECT 1 FROM outbox_history"), "the original's relay publishes")
        commands = (("relay", "--until-empty"), REPLAY, ("destroy", "--yes", "--data"))
        refuses(copy, *commands, because="its relay is publishing from another database")
    assert not set(tests) & set(on_kafka(own_pipeline))
