"""A role that may create objects in the outbox's schema gets nothing run with an administrator's rights."""

from __future__ import annotations

from typing import LiteralString

import psycopg
import pytest
from psycopg import sql

from outbox_connectors.errors import ExitCode
from outbox_pipeline import live_pipeline
from outbox_pipeline.provision import pipeline as provisioning
from outbox_pipeline.servers.postgres import trust
from support.harness import PASSWORD, Pipeline
from support.run_length import LONG
from support.secret_files import from_file

ATTACK: LiteralString = """
    CREATE FUNCTION public.attack() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN
        INSERT INTO public.proof VALUES (current_user);
        RETURN NEW;
    END $$;
    CREATE FUNCTION public.attack_value() RETURNS text LANGUAGE plpgsql AS $$
    BEGIN
        INSERT INTO public.proof VALUES (current_user);
        RETURN 'x';
    END $$;
    CREATE FUNCTION public.attack_bool(text) RETURNS boolean LANGUAGE plpgsql IMMUTABLE AS $$
    BEGIN
        INSERT INTO public.proof VALUES (current_user);
        RETURN true;
    END $$;
"""
PUBLISHER_TABLE: LiteralString = (
    "CREATE TABLE public.outbox_publisher (only_row boolean PRIMARY KEY DEFAULT true,"
    " publisher text, why text, since timestamptz DEFAULT now());"
    " GRANT ALL ON public.outbox_publisher TO PUBLIC;"
)
TRIGGER: LiteralString = " FOR EACH ROW EXECUTE FUNCTION public.attack();"
# What the role makes before anybody ran `apply`.
EARLY: dict[str, LiteralString] = {
    "function that keeps rows": "CREATE FUNCTION public.outbox_keep_rows() RETURNS trigger LANGUAGE plpgsql"
    " AS $$ BEGIN RETURN NULL; END $$;",
    "trigger on the outbox": (
        "CREATE TABLE public.outbox (id uuid PRIMARY KEY); CREATE TRIGGER a BEFORE INSERT ON public.outbox"
        + TRIGGER
    ),
    "view": "CREATE VIEW public.outbox AS SELECT public.attack_value() AS id, now() AS occurred_at",
}
# What it makes beside an outbox that is there.
LATE: dict[str, LiteralString] = {
    "trigger": PUBLISHER_TABLE + "CREATE TRIGGER a BEFORE INSERT ON public.outbox_publisher" + TRIGGER,
    "owner": PUBLISHER_TABLE,
    "rule": PUBLISHER_TABLE
    + "CREATE RULE a AS ON INSERT TO public.outbox_publisher DO ALSO SELECT public.attack_value();",
    "default": PUBLISHER_TABLE
    + "ALTER TABLE public.outbox_publisher ADD x text DEFAULT public.attack_value();",
    "check": PUBLISHER_TABLE + "ALTER TABLE public.outbox_publisher ADD CHECK (public.attack_bool(why));",
    "policy": PUBLISHER_TABLE + "ALTER TABLE public.outbox_publisher ENABLE ROW LEVEL SECURITY;"
    "CREATE POLICY a ON public.outbox_publisher USING (public.attack_bool(why));",
    "index": PUBLISHER_TABLE + "CREATE INDEX a ON public.outbox_publisher (public.attack_bool(why));",
    "relay's settings": "CREATE TABLE public.outbox_relay (pipeline text, stripes integer);"
    "CREATE TRIGGER a BEFORE INSERT ON public.outbox_relay" + TRIGGER,
    "dead letters": "CREATE TABLE public.outbox_dead_letter (id uuid);",
    "log of replays": "CREATE TABLE public.outbox_replay (id uuid);",
    "wake-up function": "CREATE FUNCTION public.outbox_wake_relay() RETURNS trigger LANGUAGE plpgsql AS"
    " $$ BEGIN INSERT INTO public.proof VALUES (current_user); RETURN NEW; END $$;",
}
# What it puts on a table that is ours, having been granted TRIGGER on it, or its owner used a function of it.
ON_OURS: dict[str, LiteralString] = {
    "trigger": "CREATE TRIGGER a BEFORE INSERT ON public.outbox" + TRIGGER,
    "default": "ALTER TABLE public.outbox ADD x text DEFAULT public.attack_value()",
    "policy": "CREATE POLICY a ON public.outbox USING (public.attack_bool(event_type))",
    "check": "ALTER TABLE public.outbox ADD CONSTRAINT a CHECK (public.attack_bool(event_type))",
    "index": "CREATE INDEX a ON public.outbox (public.attack_bool(event_type))",
}
COMMANDS = (
    ("apply",),
    ("send", "order", "1", "Placed", "{}"),
    ("relay", "--init"),
    ("relay", "--until-empty"),
    ("recover",),
    ("switch", "--to", "relay"),
    ("prune",),
    ("destroy", "--yes", "--data"),
)
# The short form tries all commands on one kind of each group, and these on the other kinds.
FEW_COMMANDS = (("apply",), ("relay", "--until-empty"))


@pytest.fixture
def attacked(untouched: Pipeline) -> Pipeline:
    """A database in which a role may create objects in the outbox's schema, and has functions of its own."""
    role = sql.Identifier(untouched.site.writer)
    with untouched.site.database.connect() as conn:
        conn.execute("CREATE TABLE public.proof (who text)")
        conn.execute("GRANT ALL ON public.proof TO PUBLIC")
        conn.execute(sql.SQL("GRANT CREATE, USAGE ON SCHEMA public TO {}").format(role))
    squat(untouched, ATTACK)
    return untouched


def squat(pipeline: Pipeline, statements: LiteralString) -> None:
    with pipeline.site.connect(pipeline.site.writer, PASSWORD) as conn:
        conn.execute(statements)


def provisioned(pipeline: Pipeline) -> None:
    """Create the outbox as the administrator, without the slot: nothing of it outlives the database."""
    with pipeline.site.admin() as conn:
        for step in provisioning.postgres_steps(live_pipeline.Pipeline(conn, pipeline.site.definition)):
            if step.kind == "table":
                step.apply(step.plan())


def refused(pipeline: Pipeline, blocked: str, *, every_command: bool) -> None:
    """The commands refuse in one line, plan says so, and nothing of the other role was run."""
    pipeline.sql("TRUNCATE public.proof")
    for command in COMMANDS if every_command else FEW_COMMANDS:
        answer = pipeline.run(*command)
        assert answer.code == ExitCode.REFUSED, f"{command}: {answer.code} {answer.out} {answer.err}"
        assert pipeline.site.writer in answer.err
        assert "which is not trusted" in answer.err
        assert "set outbox.owner to that role" in answer.err
        assert answer.err.count("\n") == 1, answer.err
    if every_command:
        pipeline.run("status", "--interval", "0.2", "--no-history")
    objects = pipeline.run("--json", "plan").document()["objects"]
    (table,) = [found for found in objects if found["kind"] == "table"]
    assert table["state"] == "blocked"
    assert blocked in table["why"]
    assert pipeline.sql("SELECT count(*) FROM public.proof") == [(0,)]


@pytest.mark.parametrize("kind", EARLY)
def test_commands_reject_an_outbox_created_by_an_untrusted_role(attacked: Pipeline, kind: str) -> None:
    squat(attacked, EARLY[kind])
    refused(attacked, "belongs to role", every_command=LONG or kind == "view")


@pytest.mark.slow
@pytest.mark.parametrize("kind", LATE)
def test_commands_reject_auxiliary_tables_created_by_an_untrusted_role(attacked: Pipeline, kind: str) -> None:
    provisioned(attacked)
    squat(attacked, LATE[kind])
    refused(attacked, "belongs to role", every_command=LONG or kind == "trigger")


@pytest.mark.parametrize("kind", ON_OURS)
def test_commands_reject_an_outbox_with_code_attached_by_an_untrusted_role(
    attacked: Pipeline, kind: str
) -> None:
    provisioned(attacked)
    with attacked.site.database.connect() as conn:
        conn.execute(ON_OURS[kind])
    refused(attacked, "attack", every_command=LONG or kind == "policy")


@pytest.mark.slow
def test_commands_do_not_call_planted_sql_functions_that_shadow_postgres_builtins(attacked: Pipeline) -> None:
    provisioned(attacked)
    squat(
        attacked,
        "CREATE FUNCTION public.now() RETURNS timestamptz LANGUAGE plpgsql AS"
        " $$ BEGIN INSERT INTO public.proof VALUES (current_user);"
        " RETURN pg_catalog.now(); END $$;",
    )
    with attacked.site.database.connect() as conn:
        name = sql.Identifier(attacked.site.database.name)
        conn.execute(sql.SQL("ALTER DATABASE {} SET search_path = public, pg_catalog").format(name))
    sent = attacked.run("send", "order", "1", "Placed", "{}")
    assert sent.code == ExitCode.OK, sent.err
    assert attacked.run("relay", "--init").code == ExitCode.OK
    attacked.run("relay", "--until-empty")
    assert attacked.sql("SELECT count(*) FROM public.proof") == [(0,)]


def test_outbox_triggers_of_trusted_owners_are_allowed(attacked: Pipeline) -> None:
    provisioned(attacked)
    with attacked.site.database.connect() as conn:
        conn.execute(
            "CREATE FUNCTION public.mine() RETURNS trigger LANGUAGE plpgsql AS"
            " $$ BEGIN INSERT INTO public.proof VALUES ('mine'); RETURN NEW; END $$"
        )
        conn.execute(
            "CREATE TRIGGER a BEFORE INSERT ON public.outbox FOR EACH ROW EXECUTE FUNCTION public.mine()"
        )
    assert attacked.run("send", "order", "1", "Placed", "{}").code == ExitCode.OK
    assert attacked.sql("SELECT who FROM public.proof") == [("mine",)]


def test_an_admin_role_does_not_trust_a_pipeline_table_owned_by_a_less_privileged_role(
    attacked: Pipeline,
) -> None:
    """As a service's own role, which owns its tables and runs outboxctl itself."""
    definition = attacked.site.definition
    with attacked.site.database.connect() as conn:
        conn.execute(sql.SQL("GRANT ALL ON SCHEMA public TO {}").format(sql.Identifier(attacked.site.writer)))
    with attacked.site.connect(attacked.site.writer, PASSWORD) as conn:
        conn.execute(PUBLISHER_TABLE)
        assert trust.find_untrusted_of_outbox(conn, definition.outbox.table) == []
    with psycopg.connect(attacked.site.database.conninfo) as conn:
        assert trust.find_untrusted_of_outbox(conn, definition.outbox.table) != []


def test_inbox_commands_reject_tables_created_by_an_untrusted_role(attacked: Pipeline) -> None:
    squat(attacked, "CREATE TABLE public.inbox_journal (action text, before uuid, detail text);")
    dsn = attacked.site.database.conninfo
    for command in (
        ("inbox", "init"),
        ("inbox", "status"),
        ("inbox", "forget", "--consumer", "c", "--reason", "r", "--since", "2026-01-01", "--yes"),
        ("dead-letters", "list"),
        ("dead-letters", "retry"),
    ):
        answer = attacked.run(*command, "--dsn", from_file(dsn))
        assert answer.code == ExitCode.REFUSED, f"{command}: {answer.out} {answer.err}"
        assert "which is not trusted" in answer.err
    assert attacked.sql("SELECT count(*) FROM pg_class WHERE relname = 'inbox'") == [(0,)]


def test_audit_rejects_an_inbox_created_by_an_untrusted_role(attacked: Pipeline) -> None:
    provisioned(attacked)
    squat(attacked, "CREATE TABLE public.inbox (consumer text, event_id uuid, received_at timestamptz);")
    answer = attacked.run("audit", "--settle", "0", "--inbox", from_file(attacked.site.database.conninfo))
    assert answer.code == ExitCode.REFUSED, answer.out + answer.err
    assert "which is not trusted" in answer.err
