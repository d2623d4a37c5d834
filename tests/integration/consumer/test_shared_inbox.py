"""Consumers that share an inbox: a restricted role does all of its own work and reaches nobody else's."""

from __future__ import annotations

from collections.abc import Callable
from uuid import uuid4

import psycopg
import pytest
from psycopg.conninfo import make_conninfo
from psycopg.errors import InsufficientPrivilege

from fixtures.consumer import Bench, running, write_effect
from fixtures.stack import Database, Stack
from outbox_connectors.shared.service.signals import Interruption
from outbox_consumers import DurableInbox, claim, inbox_script
from outbox_consumers.errors import InboxUnusable
from outbox_pipeline import cli
from support import pages
from support.secret_files import from_file
from support.waiting import until

GUIDE = pages.read("how-to/consume/maintain-the-inbox")
OWN_ROWS = "inbox init --durable --grant billing_app --consumer billing"
OWN_TABLES = "inbox init --table mail_inbox --grant mail_app"
TABLES = ("", "_dead_letter", "_member", "_attempt", "_group", "_position", "_job", "_worker")
ROWS_OF_MAIL = """
INSERT INTO inbox VALUES (gen_random_uuid(), 'mail');
INSERT INTO inbox_member VALUES (gen_random_uuid(), 'mail');
INSERT INTO inbox_attempt VALUES (gen_random_uuid(), 'mail');
INSERT INTO inbox_group VALUES ('mail', 'cluster', 'mail', '{}');
INSERT INTO inbox_position VALUES ('mail', 'cluster', 'mail', 't', 0, 'id', 0, NULL, '{}', 1);
INSERT INTO inbox_worker (alive_until, backend, consumer, name) VALUES (now(), 0, 'mail', 'one');
INSERT INTO inbox_dead_letter
VALUES (DEFAULT, 'mail', gen_random_uuid(), 'Placed', 't', 0, 0, 'k', 'secret', '[]', 1, now(), now(), 'no');
"""


@pytest.fixture
def role(own_roles: Callable[[Stack, str], None], database: Database, pipeline_name: str) -> str:
    own_roles(database.server, pipeline_name)
    with database.connect() as conn:
        conn.execute(f"CREATE ROLE {pipeline_name} LOGIN PASSWORD 'test'".encode())
    return pipeline_name


def login(database: Database, role: str) -> str:
    return make_conninfo(database.conninfo, user=role, password="test")


def outboxctl(command: str, dsn: str, role: str = "") -> int:
    words = [role if word.endswith("_app") else word for word in command.split()]
    return cli.run([*words, "--dsn", from_file(dsn) if dsn else ""], Interruption())


def test_a_restricted_role_cannot_access_inbox_rows_of_another_consumer(
    role: str, database: Database
) -> None:
    assert OWN_ROWS in GUIDE
    assert outboxctl("inbox init --partition daily", database.conninfo) == 0
    for _ in range(2):
        assert outboxctl(OWN_ROWS, database.conninfo, role) == 0
    with database.connect() as owner, psycopg.connect(login(database, role), autocommit=True) as conn:
        owner.execute(ROWS_OF_MAIL)
        DurableInbox("mail").put(owner, "Placed", allow_autocommit=True)
        for suffix in TABLES:
            visible = conn.execute(f"TABLE inbox{suffix}".encode()).rowcount
            assert visible == (1 if suffix in ("_group", "_position") else 0)
            for attack in "UPDATE inbox{} SET consumer = 'billing'", "DELETE FROM inbox{}":
                assert conn.execute(attack.format(suffix).encode()).rowcount == 0
            assert owner.execute(f"TABLE inbox{suffix}".encode()).rowcount == 1
        conn.execute("INSERT INTO inbox VALUES (gen_random_uuid(), 'billing')")
        for attack in (
            *ROWS_OF_MAIL.split(";")[:-1],
            "UPDATE inbox SET consumer = 'mail'",
            "TABLE inbox_default",
            "TRUNCATE inbox",
            "INSERT INTO inbox_journal (action, before_id, detail) VALUES ('dropped', gen_random_uuid(), '')",
            "INSERT INTO inbox_journal (action, consumer, detail) VALUES ('dropped', 'mail', '')",
            "INSERT INTO inbox_journal (action, by, detail) VALUES ('forgotten', 'mail', '')",
            "INSERT INTO inbox_journal (action, at, detail) VALUES ('forgotten', '2020-01-01', '')",
        ):
            with pytest.raises(InsufficientPrivilege):
                conn.execute(attack.encode())


def test_a_role_restricted_to_one_consumer_can_run_it_and_manage_its_events(role: str, bench: Bench) -> None:
    assert outboxctl(OWN_ROWS, bench.dsn, role) == 0
    bench.run(f"GRANT INSERT ON effect TO {role}")
    dsn = login(bench.database, role)
    first = bench.send({"n": 1})
    bench.send(b"not JSON")
    bench.flush()
    with running(bench.applying(dsn=dsn)) as app:
        until(lambda: app.counters.dead_letters == 1)
        assert outboxctl("dead-letters retry", dsn) == 0
        until(lambda: app.counters.dead_letters == 2)
    assert outboxctl(f"inbox forget --consumer billing --reason test --yes --id {first}", dsn) == 0
    durable = DurableInbox("billing", dsn=dsn)
    durable.handler("Placed")(write_effect)
    with psycopg.connect(dsn) as conn:
        durable.put(conn, "Placed", {"n": 2}, key="k", allow_autocommit=True)
    durable._new_worker("one", kill=False).run(lambda: durable.counters.done == 1)
    assert (bench.effects(), bench.query("SELECT count(*) FROM inbox")) == ([1, 2], [(1,)])

    with pytest.raises(InboxUnusable, match="may not record events in inbox for the consumer 'mail'"):
        bench.applying("mail", dsn=dsn).run()
    assert outboxctl(f"{OWN_ROWS} --consumer mail", bench.dsn, role) == 0
    with running(bench.applying("mail", dsn=dsn)) as app:
        until(lambda: app.counters.processed == 1)


def test_an_upgrade_gives_the_table_of_positions_the_rights_that_roles_have_for_groups(
    role: str, bench: Bench
) -> None:
    assert outboxctl(OWN_ROWS, bench.dsn, role) == 0
    bench.run(f"GRANT INSERT ON effect TO {role}; DROP TABLE inbox_position")
    bench.run(inbox_script())  # as a migration does, which knows no roles

    dsn = login(bench.database, role)
    bench.send_next(3)
    bench.catch_up(bench.applying(dsn=dsn))
    assert bench.query('SELECT sum("offset") FROM inbox_position') == [(3,)]
    with psycopg.connect(dsn) as conn, pytest.raises(InsufficientPrivilege, match="row-level security"):
        conn.execute("UPDATE inbox_position SET consumer = 'mail'")


def test_a_consumer_role_cannot_alter_the_log_of_inbox_deletions_or_read_another_inbox(
    role: str, database: Database
) -> None:
    assert OWN_TABLES in GUIDE
    for command in "inbox init", OWN_TABLES:
        assert outboxctl(command, database.conninfo, role) == 0
    with database.connect() as owner:
        owner.execute(f"GRANT UPDATE, DELETE ON mail_inbox_journal TO {role}".encode())
    assert outboxctl(OWN_TABLES, database.conninfo, role) == 0
    with psycopg.connect(login(database, role), autocommit=True) as conn:
        for attack in (
            "DELETE FROM mail_inbox_journal",
            "UPDATE mail_inbox_journal SET by = ''",
            "TABLE inbox",
        ):
            with pytest.raises(InsufficientPrivilege):
                conn.execute(attack.encode())


def test_generated_inbox_sql_applies_row_level_security_only_to_the_given_role(
    role: str, database: Database, capsys: pytest.CaptureFixture[str]
) -> None:
    assert outboxctl(f"{OWN_ROWS} --consumer 100%'s --sql", "", "pg_monitor") == 0
    with database.connect() as owner:
        owner.execute(capsys.readouterr().out.encode())
        owner.execute("SET ROLE pg_monitor")
        with pytest.raises(InsufficientPrivilege, match="row-level security"):
            owner.execute(ROWS_OF_MAIL)
    assert outboxctl("inbox init --grant mail_app", database.conninfo, role) == 0
    with psycopg.connect(login(database, role)) as conn:
        assert claim(conn, "mail", [uuid4()])


def test_inbox_init_rejects_a_role_restriction_that_would_have_no_effect(database: Database) -> None:
    assert outboxctl("inbox init --consumer billing", database.conninfo) == 2
    assert outboxctl(OWN_ROWS, database.conninfo, database.server.environ["PGUSER"]) == 2
    with database.connect() as conn:
        assert conn.execute("SELECT to_regclass('inbox')").fetchone() == (None,)
