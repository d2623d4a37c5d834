"""A copy of the database sends nothing to the original's endpoints."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from fixtures.stack import Database
from fixtures.webhooks import Hooks
from outbox_connectors.errors import Refused
from outbox_consumers.webhooks import Endpoints
from support.backups import backups_of
from support.database_copies import physical_copy
from support.harness import run_outboxctl
from support.secret_files import from_file
from support.waiting import PATIENCE_SECONDS, until


@pytest.fixture
def copy(hooks: Hooks, database: Database) -> Iterator[Hooks]:
    """A copy that was made while one delivery was waiting."""
    hooks.add()
    hooks.publish({"n": 1})
    with backups_of(database) as backups:
        dsn = make_conninfo(hooks.dsn, dbname=backups.take())
        with psycopg.connect(dsn, autocommit=True) as conn:
            yield replace(hooks, dsn=dsn, conn=conn, endpoints=Endpoints(conn))


def init(hooks: Hooks, *options: str) -> None:
    assert run_outboxctl(["inbox", "init", "--dsn", from_file(hooks.dsn), *options], ()).code == 0


def test_a_copy_sends_only_to_endpoints_that_were_added_in_it(copy: Hooks, caplog) -> None:
    init(copy, "--webhooks")
    copy.add()  # as an application may do at each start
    copy.endpoints.resume("acme")
    copy.add("staging")
    copy.publish({"n": 2})
    with copy.working() as app:
        until(lambda: copy.log("outcome", "staging"))
        with pytest.raises(Refused):
            app.send_test("acme")

    assert len(copy.receiver.requests) == 1
    assert (copy.status()["state"], copy.status()["waiting"]) == ("copied", 2)
    assert caplog.text.count("this database is a copy") == 1


def test_a_database_that_has_moved_sends_the_waiting_webhooks(copy: Hooks) -> None:
    init(copy, "--moved", "--dry-run")
    resume = ["webhooks", "resume", "acme", "--dsn", from_file(copy.dsn)]
    assert (run_outboxctl(resume, ()).code, copy.status()["state"]) == (7, "copied")

    init(copy, "--moved")
    copy.deliver()
    assert copy.log("outcome") == ["delivered"]


@pytest.mark.slow
def test_a_promoted_standby_sends_the_waiting_webhooks_without_a_command(
    hooks: Hooks, database: Database
) -> None:
    hooks.add()
    hooks.publish({"n": 1})
    with (
        physical_copy(database, follows=hooks.dsn) as standby,
        psycopg.connect(standby.conninfo, autocommit=True) as conn,
    ):
        conn.execute("SELECT pg_promote(true, %s)", (int(PATIENCE_SECONDS),))
        replace(hooks, dsn=standby.conninfo, conn=conn, endpoints=Endpoints(conn)).deliver()
    assert hooks.receiver.data() == [{"n": 1}]
