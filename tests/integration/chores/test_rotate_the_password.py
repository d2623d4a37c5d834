"""docs/how-to/change/rotate-the-password.md: no task fails, then or at its next connection."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

import psycopg
import pytest
import yaml
from psycopg import sql
from psycopg.conninfo import make_conninfo

from fixtures.secured import add_property
from fixtures.stack import Stack
from local_stack.instance import load
from local_stack.layout import Layout
from outbox_pipeline.provision import connector_password
from support import pages
from support.chores import deliver, follow
from support.harness import PASSWORD, Pipeline

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_apply")]

PAGE = "how-to/change/rotate-the-password"
[APPLY] = pages.code(PAGE, "sh")
OLD, NEW = secrets.token_hex(8), secrets.token_hex(8)


def secrets_file(pipeline: Pipeline) -> Path:
    return load(Layout(), pipeline.site.database.server.name).connector_secrets_file


def give_workers(pipeline: Pipeline, key: str, password: str) -> None:
    """The worker is shared, so it gets a key in its file instead of a variable. A key's last line counts."""
    add_property(secrets_file(pipeline), f"{pipeline.site.definition.pipeline}_{key}", password)


def defined(pipeline: Pipeline, key: str, password: str) -> Pipeline:
    """Return the pipeline with the guide's change of the definition."""
    [change] = pages.code(PAGE, "yaml")
    reference = f"${{file:{secrets_file(pipeline)}:{pipeline.site.definition.pipeline}_{key}}}"
    change = change.replace("${env:OUTBOX_CDC_PASSWORD_2}", reference)
    return pipeline.changed(**yaml.safe_load(change.replace("${OUTBOX_CDC_PASSWORD_2:-}", f"'{password}'")))


def change_by_hand(pipeline: Pipeline, password: str) -> None:
    role = sql.Identifier(pipeline.site.definition.postgres.connector.user)
    with pipeline.site.database.connect() as conn:
        conn.execute(sql.SQL("ALTER ROLE {} PASSWORD {}").format(role, password))


def delivers_after_a_broken_connection(pipeline: Pipeline, password: str) -> None:
    user = pipeline.site.definition.postgres.connector.user
    pipeline.site.connect(user, password).close()
    with pytest.raises(psycopg.OperationalError, match="password authentication failed"):
        pipeline.site.connect(user, NEW if password == OLD else OLD)

    with pipeline.site.database.connect() as conn:
        conn.execute(
            "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE usename = %s", [user]
        )
    deliver(pipeline)


@pytest.fixture
def working(own_pipeline: Pipeline) -> Iterator[Pipeline]:
    """A pipeline that works with the old password. The test fails if its task is ever FAILED."""
    give_workers(own_pipeline, "first", OLD)
    quick = own_pipeline.changed(connect={"config": {"retriable.restart.connector.wait.ms": 500}})
    pipeline, stop = defined(quick, "first", OLD), Event()
    follow(pipeline, APPLY)

    def observe() -> None:
        with pipeline.client() as client:
            while not stop.wait(0.1):
                status = client.status(pipeline.site.definition.connect.connector)
                assert status is not None
                assert not status.failed, status.trace_line

    with ThreadPoolExecutor(1) as threads:
        observer = threads.submit(observe)
        yield pipeline
        stop.set()
        observer.result()


def test_password_rotation_keeps_the_old_password_until_workers_have_the_new_secret(
    working: Pipeline,
) -> None:
    rotated = defined(working, "second", NEW)
    too_early = rotated.run("apply")
    assert (too_early.code, "keeps its former password" in too_early.err) == (1, True), too_early.err
    delivers_after_a_broken_connection(working, OLD)

    give_workers(working, "second", NEW)
    follow(rotated, APPLY)
    give_workers(working, "first", "removed")
    delivers_after_a_broken_connection(rotated, NEW)


def test_apply_command_completes_an_interrupted_rotation_of_the_connector_password(
    working: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(_: object) -> None:
        raise KeyboardInterrupt

    give_workers(working, "first", NEW)
    rotated = defined(working, "first", NEW)
    with monkeypatch.context() as patched:
        patched.setattr(connector_password, "restart", interrupt)
        assert rotated.run("apply").code != 0

    second, third = rotated.run("apply"), rotated.run("apply")
    assert (second.code, "restarted" in second.err) == (0, True), second.err
    assert (third.code, "restarted" in third.err) == (0, False), third.err
    delivers_after_a_broken_connection(working, NEW)


def test_connector_restart_picks_up_a_password_rotated_by_a_secret_manager(working: Pipeline) -> None:
    change_by_hand(working, NEW)
    give_workers(working, "first", NEW)
    follow(defined(working, "first", ""), "outboxctl connectors restart")
    delivers_after_a_broken_connection(working, NEW)


def test_connector_password_can_be_rotated_without_a_superuser(
    own_roles: Callable[[Stack, str], None], working: Pipeline
) -> None:
    database, name = working.site.database, f"{working.site.definition.pipeline}_admin"
    own_roles(database.server, name)
    with database.connect() as conn:
        create = sql.SQL("CREATE ROLE {} LOGIN CREATEROLE REPLICATION PASSWORD {} IN ROLE {}")
        conn.execute(create.format(sql.Identifier(name), PASSWORD, sql.Identifier(conn.info.user)))
    admin = make_conninfo(database.conninfo, user=name, password=PASSWORD)

    give_workers(working, "second", NEW)
    change_by_hand(working, NEW)
    follow(defined(working, "second", NEW).changed(postgres={"admin": admin}), APPLY)
    delivers_after_a_broken_connection(working, NEW)
