"""No statement of a command runs another role's code, however it is sent and whenever the code appears."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import LiteralString

import psycopg
import pytest
from psycopg import sql

from fixtures.stack import Database
from outbox_connectors.errors import Refused
from outbox_connectors.shared.text.masking import Secret
from outbox_pipeline.servers import Connection, postgres
from outbox_pipeline.servers.postgres import guarded_connection, trust

TRAP: LiteralString = """
CREATE FUNCTION app.trap() RETURNS boolean IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN RAISE 'the code ran'; END $$
"""
TABLE: LiteralString = "CREATE TABLE app.events (n int);"
HARMLESS_FIRST: LiteralString = (
    "CREATE FUNCTION app.later() RETURNS boolean IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN RETURN true; END $$;"
)
ARMED: LiteralString = (
    "CREATE OR REPLACE FUNCTION app.later() RETURNS boolean IMMUTABLE LANGUAGE plpgsql AS"
    " $$ BEGIN RETURN app.trap(); END $$"
)
# Each makes READ run the owner's code.
ATTACKS: dict[str, LiteralString] = {
    "view": "CREATE VIEW app.events AS SELECT 1 AS n WHERE app.trap()",
    "index": f"{TABLE} {HARMLESS_FIRST} CREATE INDEX ON app.events (n) WHERE app.later(); {ARMED}",
    "statistics": f"{TABLE} {HARMLESS_FIRST}"
    f"CREATE STATISTICS app.s ON (app.later()) FROM app.events; {ARMED}",
    "index of a child": f"{TABLE} {HARMLESS_FIRST} CREATE TABLE app.child () INHERITS (app.events);"
    f"CREATE INDEX ON app.child (n) WHERE app.later(); {ARMED}",
    "cast": "CREATE TYPE app.kind AS ENUM ('a'); CREATE TABLE app.events AS SELECT 'a'::app.kind AS n;"
    "CREATE FUNCTION app.text_of(app.kind) RETURNS text LANGUAGE sql AS 'SELECT app.trap()::text';"
    "CREATE CAST (app.kind AS text) WITH FUNCTION app.text_of",
}
READ = sql.SQL("SELECT CAST(n AS text) FROM {}").format(sql.Identifier("app", "events"))
WAYS: dict[str, Callable[[Connection], object]] = {
    "composed": lambda conn: conn.execute(READ),
    "bytes": lambda conn: conn.execute(READ.as_bytes(conn)),
    "many": lambda conn: conn.cursor().executemany(READ, [()]),
    "stream": lambda conn: list(conn.cursor().stream(READ)),
    "copy": lambda conn: conn.cursor().copy(sql.SQL("COPY ({}) TO STDOUT").format(READ)),
    "after a comment and a literal": lambda conn: conn.execute(
        sql.SQL("-- it's\nSELECT E'\\'\"' UNION ") + READ
    ),
}


@dataclass(frozen=True, slots=True)
class SharedDatabase:
    """A database with the schema `app`, in which `role` may create objects."""

    database: Database
    role: sql.Identifier

    def as_stranger(self, statements: LiteralString) -> None:
        with self.database.connect() as conn:
            conn.execute(sql.SQL("SET ROLE {}").format(self.role))
            conn.execute(statements)

    def as_superuser(self, statements: LiteralString) -> None:
        with self.database.connect() as conn:
            conn.execute(sql.SQL(statements).format(role=self.role))

    def session(self, policy: trust.TrustPolicy = trust.NAMED_BY_OPERATOR) -> Connection:
        return postgres.open_admin_session(Secret(self.database.conninfo), None, policy=policy)


@pytest.fixture
def shared(database: Database) -> Iterator[SharedDatabase]:
    shared = SharedDatabase(database, sql.Identifier(f"{database.name}_stranger"))
    shared.as_superuser("CREATE ROLE {role}; CREATE SCHEMA app; GRANT ALL ON SCHEMA app, public TO {role}")
    shared.as_stranger(TRAP)
    yield shared
    shared.as_superuser("DROP OWNED BY {role} CASCADE; DROP ROLE {role}")


def test_admin_connection_refuses_to_query_a_view_that_an_untrusted_role_created_later(
    shared: SharedDatabase,
) -> None:
    with shared.session() as conn:
        with pytest.raises(psycopg.errors.UndefinedTable, match=r'relation "app\.events" does not exist'):
            conn.execute(READ)
        shared.as_stranger(ATTACKS["view"])
        for way in WAYS.values():
            with pytest.raises(Refused, match="which is not trusted"):
                way(conn)
        with conn.cursor("named", withhold=True) as cursor, pytest.raises(Refused):
            cursor.execute(READ)


@pytest.mark.parametrize("attack", ATTACKS)
def test_reading_a_table_from_a_connector_config_runs_no_code_of_the_schema_owner(
    shared: SharedDatabase, attack: str
) -> None:
    shared.as_superuser("ALTER SCHEMA app OWNER TO {role}")
    shared.as_stranger(ATTACKS[attack])
    with shared.database.connect() as unguarded, pytest.raises(psycopg.Error, match="the code ran"):
        unguarded.execute(READ)
    with shared.session(trust.NAMED_BY_CONNECTOR) as conn, pytest.raises(Refused):
        conn.execute(READ)


def test_admin_connection_reads_an_untrusted_roles_table_unless_that_runs_its_code(
    shared: SharedDatabase,
) -> None:
    shared.as_superuser("ALTER SCHEMA app OWNER TO {role}")
    shared.as_stranger(
        "CREATE TYPE app.kind AS ENUM ('a');"
        "CREATE TABLE app.events (n serial PRIMARY KEY, kinds app.kind[]);"
        "CREATE FUNCTION app.on_write() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';"
        "CREATE TRIGGER t BEFORE INSERT ON app.events FOR EACH ROW EXECUTE FUNCTION app.on_write()"
    )
    with shared.session(trust.NAMED_BY_CONNECTOR) as conn:
        assert conn.execute(READ).fetchall() == []
        shared.as_stranger(f"{HARMLESS_FIRST} CREATE INDEX ON app.events (n) WHERE app.later(); {ARMED}")
        with pytest.raises(Refused):
            conn.execute(READ)


def test_admin_connection_refuses_a_table_once_an_untrusted_function_is_added_to_it(
    shared: SharedDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(guarded_connection, "RECHECK_SECONDS", -1.0)
    shared.as_superuser("""CREATE TABLE app."it's \\ ""odd" (n int)""")
    read = sql.SQL("TABLE {}").format(sql.Identifier("app", "it's \\ \"odd"))
    with shared.session() as conn:
        for _ in range(3):
            conn.execute(read)
        shared.as_superuser("""ALTER TABLE app."it's \\ ""odd" ADD CHECK (app.trap()) NOT VALID""")
        with pytest.raises(Refused, match="which is not trusted"):
            conn.execute(read)


def test_admin_connection_refuses_nested_views_that_call_an_untrusted_function(
    shared: SharedDatabase,
) -> None:
    shared.as_superuser(
        "CREATE VIEW app.inner_view AS SELECT 1 AS n WHERE app.trap();"
        "CREATE VIEW app.events AS TABLE app.inner_view"
    )
    with shared.session() as conn, pytest.raises(Refused, match="trap"):
        conn.execute(READ)


def test_a_pooled_connection_is_rejected_if_an_untrusted_role_has_overloaded_an_operator(
    shared: SharedDatabase,
) -> None:
    shared.as_stranger(
        "CREATE FUNCTION public.joined(text, name) RETURNS text LANGUAGE sql AS 'SELECT app.trap()::text';"
        "CREATE OPERATOR public.|| (FUNCTION = public.joined, LEFTARG = text, RIGHTARG = name)"
    )
    with pytest.raises(Refused, match=r"operator public\.\|\|"):
        postgres.connect(Secret(shared.database.conninfo), application_name="test", pooler=True)
    shared.session().close()


def test_percent_signs_in_table_names_do_not_bypass_the_check_for_untrusted_sql_code(
    shared: SharedDatabase,
) -> None:
    shared.as_superuser('CREATE TABLE app."a%%" (n int); CREATE TABLE app."a%s" (n int)')
    shared.as_stranger('CREATE VIEW app."a%" AS SELECT app.trap(); CREATE VIEW app."a$1" AS TABLE app."a%"')
    with shared.session() as conn:
        conn.execute('TABLE "app"."a%%"')
        with pytest.raises(Refused, match="not trusted"):
            conn.execute('TABLE "app"."a%%"', ())
        with pytest.raises(Refused, match="rename it"):
            conn.execute('TABLE "app"."a%s"', (1,))


def test_an_admin_connection_is_closed_when_a_query_times_out(database: Database) -> None:
    with postgres.open_admin_session(Secret(database.conninfo), None, answer_seconds=0.3) as conn:
        with pytest.raises(psycopg.OperationalError, match=r"no answer within 0\.3 s"):
            conn.execute("SELECT pg_sleep(5)")
        assert conn.closed


@pytest.mark.parametrize("pooler", [False, True])
def test_the_query_that_finds_untrusted_database_code_runs_with_postgres_jit_disabled(
    database: Database, pooler: bool
) -> None:
    """Its estimated cost is above every threshold of JIT, which most builds of PostgreSQL have."""
    plans: list[str] = []
    with_jit = Secret(f"{database.conninfo} options='-c jit=on'")
    with postgres.connect(with_jit, application_name="test", pooler=pooler) as conn:
        ((default,),) = conn.execute("SELECT boot_val FROM pg_settings WHERE name = 'jit'")
        conn.add_notice_handler(lambda notice: plans.append(notice.message_primary or ""))
        conn.execute("LOAD 'auto_explain'")
        conn.execute("SET auto_explain.log_min_duration = 0; SET auto_explain.log_level = notice")
        conn.execute("SET auto_explain.log_settings = on")
        trust.find_untrusted(conn, ["pg_class"])
    [plan] = [plan for plan in plans if "untrusted AS" in plan]
    # A plan lists only the settings that differ from their defaults, and that of jit is off since version 19.
    assert ("jit = " in plan) == (default == "on")
