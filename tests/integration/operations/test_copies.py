"""A copy of the database has the original's definition, Kafka and Connect, and must leave them alone."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

import psycopg
import pytest

from fixtures.consumer import Bench, running
from fixtures.webhooks import Hooks
from outbox_connectors.errors import ExitCode
from outbox_consumers import Event, RetryStrategy
from outbox_pipeline.connect.registration import is_working
from outbox_pipeline.frameworks.ddl import outbox_script
from support.chores import deliver, execute, follow, on_kafka, write
from support.database_copies import at, from_template, physical_copy
from support.harness import Pipeline, Site
from support.pages import code
from support.waiting import PATIENCE_SECONDS, until

REMOVE_PAST, REMOVE_WORK, REVOKE = code("how-to/change/copy-a-database", "sql")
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
def test_commands_on_a_database_copy_do_not_affect_the_original_pipeline(
    production: Pipeline, staging: Pipeline
) -> None:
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
@pytest.mark.usefixtures("quick_apply")
def test_the_documented_steps_create_and_refresh_a_separate_pipeline_for_a_database_copy(
    production: Pipeline,
) -> None:
    original, copy = production.site.definition, f"{production.site.database.name}_copy"
    name = f"{original.pipeline}_staging"
    staging = at(production, copy).changed(
        postgres={"connector": {"user": f"{name}_cdc"}}, kafka={"topic": f"{name}.{{aggregate_type}}"}
    )
    staging = Pipeline(
        Site(staging.site.database, {**staging.site.document, "pipeline": name}), staging.folder
    )
    remove_past = REMOVE_PAST.replace("shop_outbox", original.postgres.publication)
    role = original.postgres.connector.user
    create, destroy = code("how-to/change/copy-a-database", "sh")

    def works_alone() -> None:
        follow(staging, create)
        assert Counter(deliver(staging)) == on_kafka(staging)
        follow(staging, "outboxctl audit")

    delivered = deliver(production)
    for is_last in (False, True):
        follow(production, "outboxctl connectors stop")
        with from_template(production, copy):
            follow(production, "outboxctl connectors resume --wait 0")
            execute(staging, remove_past)
            execute(staging, REVOKE.replace("shop_cdc", role))
            assert databases_with_rights(production, role) == {production.site.database.name}
            works_alone()
            if is_last:
                restore_over(staging, production)
                refuses(staging, ("destroy", "--data", "--yes"), because="set up on another database")
                execute(staging, remove_past)
                follow(staging, destroy)
                works_alone()
            else:
                with pytest.raises(psycopg.errors.ObjectInUse, match="active logical replication slot"):
                    execute(production, f"DROP DATABASE {copy}")

            follow(staging, destroy)
            execute(production, f"DROP DATABASE {copy} WITH (FORCE)")

    assert Counter(delivered + deliver(production)) == on_kafka(production)


def databases_with_rights(pipeline: Pipeline, role: str) -> set[str]:
    query = (
        "SELECT datname FROM pg_shdepend JOIN pg_database AS d ON d.oid = dbid WHERE refobjid = %s::regrole"
    )
    with pipeline.site.database.connect() as conn:
        return {name for (name,) in conn.execute(query, [role])}


@pytest.mark.slow
def test_the_documented_cleanup_of_a_database_copy_removes_inherited_jobs_and_webhooks(
    bench: Bench, hooks: Hooks
) -> None:
    billing = bench.app(retry=RetryStrategy(wait=3600, exponential_wait=0))

    @billing.handler("Moved", on_failure="park")
    def fail(_: object, event: Event) -> None:
        raise ValueError(event.key)

    bench.send({}, kind="Moved", key="1")
    bench.flush()
    with running(billing):
        until(lambda: bench.query("SELECT FROM inbox_job"), "the parked event")
    hooks.add("customer")
    hooks.publish({}, key="1")

    hooks.conn.execute(REMOVE_WORK.encode())
    hooks.publish({}, key="2")
    assert bench.query("SELECT FROM inbox_job") == []


def restore_over(staging: Pipeline, production: Pipeline) -> None:
    """Do what `pg_restore --clean` does to staging: its slot stays, its tables become production's."""
    [(note,)] = production.sql("SELECT obj_description('outbox_checkpoint'::regclass)")
    execute(staging, "DROP TABLE outbox, outbox_heartbeat, outbox_checkpoint")
    execute(staging, outbox_script(production.site.definition))
    execute(staging, f"COMMENT ON TABLE outbox_checkpoint IS '{note}'")
    write(staging)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_commands_reject_a_physical_database_copy_until_it_is_marked_as_moved(production: Pipeline) -> None:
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
            refuses(without_api, ("destroy", "--dry-run"), REPLAY, because="is streaming, but not from slot")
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
def test_recover_with_the_moved_flag_resumes_delivery_from_a_renamed_relocated_database(
    production: Pipeline,
) -> None:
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
        assert "if the former server is still running" in done.err
        later = deliver(restored)
        assert on_kafka(restored) == Counter([*delivered, *waiting, *later])
        with restored.client() as client:
            status = client.status(restored.site.definition.connect.connector)
        assert status is not None
        assert is_working(status)
        assert restored.plan() == {}
        assert restored.run("destroy", "--yes").code == 0


@pytest.mark.slow
def test_the_relay_publishes_from_a_database_copy_only_after_it_is_marked_as_moved(
    own_pipeline: Pipeline,
) -> None:
    assert own_pipeline.run("relay", "--init", "--stripes", "1").code == 0
    name = f"{own_pipeline.site.database.name}_copy"
    with from_template(own_pipeline, name):
        copy = at(own_pipeline, name)
        waiting = write(copy)
        commands = (("relay", "--until-empty"), REPLAY, ("recover",), ("destroy", "--yes", "--data"))
        refuses(copy, *commands, ("switch", "--to", "cdc"), because="run relay --init --moved")
        says_other_database(copy)
        assert not on_kafka(own_pipeline)
        assert copy.run("relay", "--init", "--moved").code == 0
        assert copy.run("relay", "--until-empty").code == 0
        assert on_kafka(copy) == Counter(waiting)


@pytest.mark.slow
def test_a_physical_database_copy_cannot_publish_while_the_original_relay_runs(
    own_pipeline: Pipeline,
) -> None:
    assert own_pipeline.run("relay", "--init", "--stripes", "1").code == 0
    with physical_copy(own_pipeline.site.database) as server, repeating(own_pipeline, "relay"):
        copy = at(own_pipeline, own_pipeline.site.database.name, server.port)
        tests = write(copy)
        until(lambda: own_pipeline.sql("SELECT 1 FROM outbox_history"), "the original's relay publishes")
        commands = (("relay", "--until-empty"), REPLAY, ("destroy", "--yes", "--data"))
        refuses(copy, *commands, because="is being published from another database")
    assert not set(tests) & set(on_kafka(own_pipeline))
