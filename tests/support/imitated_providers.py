"""Give a real PostgreSQL the roles, settings and restrictions of a managed service.

These are imitations, made from the sources in docs/reference/managed-postgres.md. They are written
independently of the product's table of providers.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field

import psycopg
from psycopg import sql

from fixtures.stack import Database, Stack

ADMIN = "provider_customer"
WAL_POSITIONS = ("pg_current_wal_lsn", "pg_current_wal_insert_lsn")
_FAILING = """
ALTER FUNCTION pg_catalog.{name} RENAME TO {name}_real;
CREATE FUNCTION pg_catalog.{name}({arguments}) RETURNS {result} LANGUAGE plpgsql
AS $$ BEGIN RAISE '{name}() is not supported' USING ERRCODE = '{sqlstate}'; END $$"""
_SIGNATURE = (
    "SELECT pg_get_function_arguments(oid), pg_get_function_result(oid) FROM pg_proc WHERE proname = %s"
)
_WITHOUT_REPLICATION = """SELECT rolname FROM pg_roles JOIN pg_auth_members ON member = pg_roles.oid
    WHERE roleid = to_regrole('rds_replication') AND NOT rolreplication"""
_CERTIFY = (
    "COPY (SELECT WHERE false) TO PROGRAM 'openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost "
    "-keyout server.key -out server.crt && chmod 600 server.key'"
)


@dataclass(frozen=True, slots=True)
class Imitation:
    """`roles` exist on the server, and the customer's administrator is a member of `memberships`."""

    name: str
    roles: tuple[str, ...]
    memberships: tuple[str, ...]
    settings: Mapping[str, str] = field(default_factory=dict)
    is_aurora: bool = False


_AMAZON = ("rds_superuser", "rds_replication")
_UNLIMITED = {"max_slot_wal_keep_size": "-1"}
IMITATIONS = (
    Imitation("Amazon RDS", _AMAZON, _AMAZON, _UNLIMITED),
    Imitation("Amazon Aurora", _AMAZON, _AMAZON, _UNLIMITED, is_aurora=True),
    Imitation("Cloud SQL", ("cloudsqlsuperuser",), ("cloudsqlsuperuser",), _UNLIMITED),
    Imitation("Azure", ("azure_pg_admin",), ("azure_pg_admin",), _UNLIMITED | {"wal_keep_size": "400MB"}),
    Imitation("Neon", ("neon_superuser",), ("neon_superuser",), _UNLIMITED | {"wal_sender_timeout": "10s"}),
    Imitation("Supabase", ("supabase_admin",), (), {"max_slot_wal_keep_size": "512MB"}),
)


def make_failing(database: Database, function: str, sqlstate: str) -> None:
    """Make a function of pg_catalog raise an error, in one database."""
    with database.connect() as conn:
        ((arguments, result),) = conn.execute(_SIGNATURE, (function,))
        conn.execute(_FAILING.format(name=function, arguments=arguments, result=result, sqlstate=sqlstate))


def hand_over(database: Database, imitation: Imitation, *, logical: bool) -> None:
    """Give a database to the customer, with the provider's own functions."""
    with database.connect() as conn:
        conn.execute(sql.SQL(f"ALTER DATABASE {{}} OWNER TO {ADMIN}").format(sql.Identifier(database.name)))
        if imitation.is_aurora:
            conn.execute("CREATE FUNCTION pg_catalog.aurora_version() RETURNS text RETURN '17.5.0'")

    if imitation.is_aurora:
        for function in "pg_ls_waldir", "pg_last_wal_receive_lsn":
            make_failing(database, function, "0A000")
        for function in () if logical else (*WAL_POSITIONS, "pg_control_checkpoint"):
            make_failing(database, function, "55000")


@contextmanager
def imitating(server: Stack, imitation: Imitation, *, logical: bool) -> Iterator[None]:
    """Restart a server of the test's own as the provider's, with TLS and a log of DDL. ADMIN can log in."""
    settings = {"wal_level": "logical" if logical else "replica", "ssl": "on", "log_statement": "ddl"}
    with psycopg.connect(server.conninfo(), autocommit=True) as conn:
        conn.execute("ALTER SYSTEM RESET ALL")
        conn.execute(_CERTIFY)
        for name, value in (settings | imitation.settings).items():
            conn.execute(sql.SQL("ALTER SYSTEM SET {} = {}").format(sql.Identifier(name), value))
        _create_roles(conn, imitation, server.environ["PGPASSWORD"])
    server.stop("postgres")
    server.start("postgres")

    stop = threading.Event()
    granting = threading.Thread(target=_grant_replication, args=(server, stop))
    granting.start()
    try:
        yield
    finally:
        stop.set()
        granting.join()


def _create_roles(conn: psycopg.Connection, imitation: Imitation, password: str) -> None:
    for role in {role for one in IMITATIONS for role in one.roles}:
        conn.execute(f"DROP ROLE IF EXISTS {role} ".encode())
    if not conn.execute("SELECT FROM pg_roles WHERE rolname = %s", (ADMIN,)).rowcount:
        attributes = "LOGIN CREATEROLE CREATEDB REPLICATION IN ROLE pg_signal_backend PASSWORD"
        conn.execute(sql.SQL(f"CREATE ROLE {ADMIN} {attributes} {{}}").format(password))
        conn.execute(f"GRANT pg_monitor TO {ADMIN} WITH ADMIN OPTION")

    for role in imitation.roles:
        conn.execute(f"CREATE ROLE {role}".encode())
    for role in imitation.memberships:
        conn.execute(f"GRANT {role} TO {ADMIN} WITH ADMIN OPTION".encode())


def _grant_replication(server: Stack, stop: threading.Event) -> None:
    """Let the members of rds_replication replicate, which stock PostgreSQL does not do by itself."""
    with psycopg.connect(server.conninfo(), autocommit=True) as conn:
        while not stop.wait(0.02):
            for (role,) in conn.execute(_WITHOUT_REPLICATION).fetchall():
                conn.execute(sql.SQL("ALTER ROLE {} REPLICATION").format(sql.Identifier(role)))
