"""A consumer that gets another name, judged by the effects that its events have in the end."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import psycopg
import pytest
from psycopg.conninfo import make_conninfo
from psycopg.sql import SQL, Identifier

from fixtures.consumer import QUICK, Bench, new_program, partition_inbox, running, write_effect
from fixtures.stack import Stack
from outbox_consumers import Consumer, DurableInbox, Event, Reject, application, claim, durable
from outbox_consumers.errors import RenamedConsumer
from outbox_consumers.inbox import retention, row_security, schema
from outbox_consumers.names.handler_history import HistoryRecorder
from outbox_consumers.webhooks import Webhooks, webhook_tables
from support.named_application import ApplicationCommands
from support.secret_files import from_file
from support.waiting import PATIENCE_SECONDS, until

CHECK = "check billing:app"
RENAME = "inbox rename billing:app --from billing"
SCRIPT = """
import os, sys
from outbox_consumers import Consumer

name, topic = os.environ["NAME"], os.environ["BENCH_TOPIC"]
kafka = {"bootstrap.servers": os.environ["BENCH_KAFKA"]}
app = Consumer(f"{topic} {name}", kafka=kafka, dsn=os.environ["BENCH_DSN"], topics=[topic])

@app.handler("Placed")
def handle(conn, event):
    conn.execute("INSERT INTO effect (event_id, consumer) VALUES (%s, 'billing')", [event.id])
    app.stop()

if __name__ == "__main__":
    app.run()
"""
STORE = """
def save_invoice(conn, event):
    conn.execute("INSERT INTO effect (event_id, consumer) VALUES (%s, 'billing')", [event.id])
"""
SERVICE = """
from outbox_consumers import Consumer
from .store import save_invoice

kafka = {{"bootstrap.servers": "{kafka}", "group.id": "{topic}.{name}"}}
app = Consumer("{name}", kafka=kafka, dsn={dsn!r}, topics=["{topic}"])

@app.handler("Placed")
def placed(conn, event):
    save_invoice(conn, event)
"""
# For each kind of renaming: the new package, and the replacements in SERVICE that come with the new name.
RENAMINGS: dict[str, tuple[str, dict[str, str]]] = {
    "rewritten handlers in a new package": (
        "invoices",
        {
            "def placed(conn, event)": "def on_order(db, message)",
            "save_invoice(conn, event)": "db.execute("
            "\"INSERT INTO effect (consumer, event_id) SELECT 'billing', %s\", (message.id,))",
        },
    ),
    "a batch handler": (
        "accounts",
        {
            "app.handler": "app.batch_handler",
            "save_invoice(conn, event)": "[save_invoice(conn, e) for e in event]",
        },
    ),
    "mostly new handlers": (
        "accounts",
        {"@app": "for kind in 'ABC':\n    app.handler(kind)(lambda conn, event: None)\n@app"},
    ),
    "a handler for a renamed event type": ("accounts", {"@app": '@app.handler("Created")\n@app'}),
    "a regular expression for the topic": ("accounts", {'["{topic}"]': '["^{topic}$"]'}),
    "the same group": ("accounts", {"{topic}.{name}": "{topic}.billing"}),
    "a start at the end of the topic": ("accounts", {"kafka=kafka": 'start="latest", kafka=kafka'}),
}


def named(
    bench: Bench,
    name: str,
    *,
    rejects: int = -1,
    parks: int = -1,
    distinct_from: Sequence[str] = (),
    **settings: Any,
) -> Consumer:
    """Return a program's only consumer. `rejects` and `parks` are the numbers of events that fail."""
    new_program()
    app = bench.app(name, **settings)

    @app.handler("Placed", on_failure="park", distinct_from=distinct_from)
    def placed(conn: Any, event: Event) -> None:
        if event.data["n"] == rejects:
            raise Reject("a bug")
        assert event.data["n"] != parks
        write_effect(conn, event)

    return app


def alone(bench: Bench, name: str, **settings: Any) -> Consumer:
    """Return a program's only consumer, which records its effects under its own name."""
    new_program()
    return bench.applying(name, **settings)


def consume(app: Consumer, events: int) -> None:
    counts = app.counters
    with running(app):
        until(lambda: counts.processed + counts.dead_letters + counts.parked >= events)


def finish(bench: Bench, app: Consumer) -> None:
    """Send one more event to each partition, and prove that every event has had its effect once."""
    for partition in range(bench.partitions):
        bench.send({"n": len(bench.sent)}, key=f"last {partition}", partition=partition)
    bench.flush()
    with running(app):
        until(lambda: len(bench.query("SELECT DISTINCT event_id FROM effect")) == len(bench.sent))
    bench.applied_once()


def printed_step(message: str) -> str:
    """Return the first command of a message."""
    return str(re.findall("`(.*?)`", message)[0])


def names_in_tables(bench: Bench) -> set[str]:
    tables = bench.query(
        "SELECT table_name FROM information_schema.columns"
        " WHERE column_name = 'consumer' AND table_name NOT IN ('effect', 'inbox_journal')"
    )
    selects = [SQL("SELECT consumer FROM {}").format(Identifier(table)) for (table,) in tables]
    return {name for (name,) in bench.query(SQL(" UNION ").join(selects).as_string(None))}


@pytest.mark.core
def test_a_consumer_can_be_renamed_and_renamed_back_without_repeating_events(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    bench.send_many(20, keys=10)
    consume(named(bench, "billing", rejects=12, parks=3), 20)
    rename = f"outboxctl {RENAME}"

    new = named(bench, "invoicing")
    assert printed_step(on_app(new, CHECK, 5)) == rename
    for _ in range(2):
        with pytest.raises(RenamedConsumer, match=re.escape('distinct_from=["billing"]')):
            new.run()

    planned = on_app.document(new, f"{rename} --dry-run")
    assert (planned["ids"], planned["dead_letters"], planned["parked"]) == (20, 1, 2)
    assert names_in_tables(bench) == {"billing", "billing (parked)"}
    on_app(new, rename)
    assert names_in_tables(bench) == {"invoicing", "invoicing (parked)"}
    assert on_app.document(new, CHECK)["name"] is None

    on_app(new, f"dead-letters retry --consumer invoicing --dsn {from_file(bench.dsn)}")
    finish(bench, new)
    bench.applied_in_order()
    assert "already been renamed" in on_app(new, rename)

    old = named(bench, "billing")
    with pytest.raises(RenamedConsumer, match="was renamed to invoicing"):
        old.run()
    on_app(old, printed_step(on_app(old, CHECK, 5)))
    finish(bench, old)
    assert (new.counters.duplicates, old.counters.duplicates) == (0, 0), "the offsets were not taken over"


@pytest.mark.slow
def test_consume_rejects_a_renamed_consumer_and_prints_a_working_rename_command(
    bench: Bench, tmp_path: Path
) -> None:
    (tmp_path / "billing.py").write_text(SCRIPT)

    def run(name: str, line: str, code: int = 0) -> str:
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        environ = os.environ | bench.environ | {"NAME": name, "PATH": path}
        done = subprocess.run(
            ["bash", "-c", line],
            cwd=tmp_path,
            env=environ,
            capture_output=True,
            text=True,
            timeout=PATIENCE_SECONDS,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stderr

    bench.send_many(1)
    run("billing", "python billing.py")
    for workers in (1, 3):
        error = run("invoicing", f"outboxctl consume billing:app --workers {workers}", 7)
        importing, declaring, renaming, splitting = re.findall("^  - (.*)", error, re.MULTILINE)
        assert "import it" in importing
        assert "distinct_from" in declaring
        assert "--split" in splitting
    run("invoicing", printed_step(renaming))
    bench.send_many(1)
    run("invoicing", "outboxctl consume billing:app")
    bench.applied_once()


@pytest.mark.parametrize("kind", RENAMINGS)
def test_renaming_a_consumer_along_with_its_code_applies_no_event_twice(
    bench: Bench, on_app: ApplicationCommands, tmp_path: Path, kind: str
) -> None:
    def deploy(name: str, package: str, replacements: dict[str, str]) -> Consumer:
        new_program()
        code = SERVICE
        for before, after in replacements.items():
            assert before in code
            code = code.replace(before, after)

        folder = tmp_path / name / package
        folder.mkdir(parents=True)
        (folder / "store.py").write_text(STORE)
        values = {"name": name, "topic": bench.topic, "kafka": bench.server.kafka, "dsn": bench.dsn}
        (folder / "events.py").write_text(code.format(**values))
        with pytest.MonkeyPatch.context() as patch:
            patch.syspath_prepend(folder.parent)
            app = application.load(f"{package}.events:app")
        for module in (package, f"{package}.store", f"{package}.events"):
            del sys.modules[module]
        assert isinstance(app, Consumer)
        return app

    bench.send_many(6)
    consume(deploy("billing", "accounts", {}), 6)
    bench.send_many(3)

    new = deploy("invoicing", *RENAMINGS[kind])
    with pytest.raises(RenamedConsumer):
        new.run()
    assert len(bench.effects()) == 6

    on_app(new, printed_step(on_app(new, CHECK, 5)))
    finish(bench, new)


def has_started(bench: Bench, name: str) -> bool:
    return bool(bench.query("SELECT 1 FROM inbox_group WHERE consumer = %s", name))


def start_once(bench: Bench, app: Consumer) -> None:
    with running(app):
        until(lambda: has_started(bench, app.name))


def test_a_consumer_rename_is_detected_even_before_any_event_or_topic_exists(bench: Bench) -> None:
    future_topics = [f"^{bench.topic}[.]later"]
    start_once(bench, bench.applying("billing"))
    start_once(bench, alone(bench, "shipping", topics=future_topics))

    with pytest.raises(RenamedConsumer, match=f"Placed from {bench.topic} for the first time, like billing,"):
        alone(bench, "invoicing").run()
    with pytest.raises(RenamedConsumer, match="like shipping,"):
        alone(bench, "delivery", topics=future_topics).run()

    mail = bench.app("mail")
    mail.handler("Viewed")(write_effect)
    start_once(bench, mail)
    with pytest.raises(RenamedConsumer, match="like billing,"):
        alone(bench, "mail").run()


def test_only_one_of_two_new_consumers_of_an_event_type_starts_when_they_race(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    record_start = HistoryRecorder.record_start
    recording = threading.Event()
    waiting = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'"

    def record_late(*arguments: Any) -> None:
        recording.set()
        until(lambda: bench.query(waiting), "the second name to wait")
        record_start(*arguments)

    monkeypatch.setattr(HistoryRecorder, "record_start", record_late)
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(start_once, bench, bench.applying("billing"))
        assert recording.wait(PATIENCE_SECONDS)
        with pytest.raises(RenamedConsumer):
            alone(bench, "invoicing").run()
        first.result()


def test_a_consumer_rename_is_detected_after_an_inbox_schema_upgrade(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    bench.send_many(3)
    consume(named(bench, "billing"), 3)
    bench.run("ALTER TABLE inbox_group DROP topics, DROP history, DROP handler_history")

    new = named(bench, "invoicing")
    assert "run outboxctl inbox init" in on_app(new, CHECK, 1)
    on_app(new, f"inbox init --dsn {from_file(bench.dsn)}")
    on_app(new, printed_step(on_app(new, CHECK, 5)))
    finish(bench, new)


def test_a_consumer_mistaken_for_a_renamed_one_must_itself_declare_that_it_is_distinct(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    bench.send_many(2)
    consume(alone(bench, "mail", distinct_from=["billing"]), 2)
    assert "like mail" in on_app(alone(bench, "billing"), CHECK, 5)
    consume(alone(bench, "billing", distinct_from=["mail"]), 2)

    invoicing = alone(bench, "invoicing")
    assert "like billing, mail" in on_app(invoicing, CHECK, 5)
    assert "$" in printed_step(on_app(invoicing, CHECK, 5)), "the former name was guessed"
    assert "warning" not in on_app(invoicing, RENAME)

    for declared in ([], ["invoicing", "mail"]):
        with pytest.raises(RenamedConsumer, match="was renamed to invoicing"):
            alone(bench, "billing", distinct_from=declared).run()


@pytest.mark.parametrize("pooler", [False, True])
def test_inbox_rename_command_refuses_to_rename_a_running_consumer(
    bench: Bench, on_app: ApplicationCommands, pooler: bool
) -> None:
    group = {"group.id": bench.topic}
    bench.send_many(3)
    with running(named(bench, "billing", kafka=group, pooler=pooler)) as old:
        new = named(bench, "invoicing", kafka=group)
        until(lambda: old.counters.processed == 3)
        assert "running" in on_app(new, RENAME, 7)
        assert "running" in on_app(new, f"{RENAME} --dry-run")
        assert on_app.document(new, f"{RENAME} --dry-run")["ids"] == 3

    assert "did you mean billing?" in on_app(new, f"{RENAME}s", 1)
    assert "still called billing" in on_app(old, RENAME, 2)
    assert on_app.document(new, RENAME)["offsets_from"] is None
    finish(bench, new)


def test_a_consumer_that_is_renamed_while_still_running_stops(bench: Bench) -> None:
    app = bench.app()

    @app.handler("Placed")
    def placed(conn: Any, event: Event) -> None:
        conn.execute("UPDATE inbox_group SET consumer = 'invoicing', former_names = '{billing}'")

    bench.send_many(1)
    with pytest.raises(RenamedConsumer), running(app):
        until(lambda: app.counters.processed and not app.health().alive)


def test_a_consumer_rename_that_fails_at_commit_can_be_run_again(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    partition_inbox(bench)
    bench.send_many(6)
    consume(named(bench, "billing"), 6)
    bench.run(
        "CREATE FUNCTION die() RETURNS trigger LANGUAGE plpgsql"
        " AS 'BEGIN PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(60); END';"
        "CREATE CONSTRAINT TRIGGER die AFTER UPDATE OF consumer ON inbox_group"
        " INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION die()"
    )

    new = named(bench, "invoicing")
    on_app(new, RENAME, 6)
    assert names_in_tables(bench) == {"billing"}
    on_app(new, CHECK, 5)
    finish(bench, named(bench, "billing"))

    bench.run("DROP FUNCTION die CASCADE")
    new = named(bench, "invoicing")
    on_app(new, RENAME)
    finish(bench, new)
    assert new.counters.duplicates == 0


def test_renaming_onto_an_existing_consumer_merges_their_inbox_records(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    for number, key in enumerate("abcc"):
        bench.send({"n": number}, key=key)
    bench.flush()
    consume(named(bench, "billing", rejects=0, parks=2), 4)
    bench.send({"n": 4}, key="c")
    bench.flush()
    consume(named(bench, "invoicing", rejects=1, parks=3, distinct_from=["billing"]), 5)

    new = named(bench, "invoicing")
    assert "both names handle Placed" in on_app(new, RENAME, 2)
    on_app(new, f"{RENAME} --yes")
    finish(bench, new)
    bench.applied_in_order()
    assert bench.query("SELECT FROM inbox_dead_letter UNION ALL SELECT FROM inbox_job") == []


def test_consumer_rename_preserves_discarded_events_and_unknown_types(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    discard = f"dead-letters discard --yes --dsn {from_file(bench.dsn)}"
    applied_by_former = bench.send({"n": 0})
    bench.flush()
    new = named(bench, "invoicing", rejects=0, distinct_from=["billing"])
    consume(new, 1)
    bench.send({}, kind="Viewed")
    never_applied = bench.send({"n": 1})
    bench.flush()
    consume(named(bench, "billing", rejects=1, distinct_from=["invoicing"]), 2)
    on_app(new, discard)

    on_app(new, f"{RENAME} --yes")
    assert names_in_tables(bench) == {"invoicing"}
    discarded = dict(bench.query("SELECT event_id, discarded_at IS NOT NULL FROM inbox"))
    assert discarded == {applied_by_former: False, never_applied: True}

    with running(named(bench, "invoicing")):  # it continues at its own position, which is before Viewed
        until(lambda: bench.query("SELECT jsonb_object_keys(owed) FROM inbox_position") == [("Viewed",)])


def test_a_role_restricted_by_row_security_can_detect_and_perform_a_consumer_rename(
    own_roles: Callable[[Stack, str], None], bench: Bench, pipeline_name: str, on_app: ApplicationCommands
) -> None:
    role = pipeline_name
    own_roles(bench.server, role)
    bench.run(f"CREATE ROLE {role} LOGIN PASSWORD 'test'; GRANT INSERT ON effect TO {role}")
    bench.send_many(3)
    consume(named(bench, "billing"), 3)
    new = named(bench, "invoicing", dsn=make_conninfo(bench.dsn, user=role, password="test"))

    with bench.database.connect() as owner:
        schema.apply(owner, schema.steps(roles=[role]) + durable.steps())  # no rights on the table of workers
        expired = "INSERT INTO inbox_journal VALUES (now(), '', 'dropped', %s, '', 'billing')"
        owner.execute(expired, [bench.sent[0]])

        schema.apply(owner, row_security.steps("inbox", [role], ["invoicing"], jobs=False))
        on_app(new, CHECK, 5)
        assert "for the consumer 'billing'" in on_app(new, RENAME, 1)

        schema.apply(owner, row_security.steps("inbox", [role], ["invoicing", "billing"], jobs=False))
        on_app(new, RENAME)
        assert retention.read_window_start(owner, "inbox", "invoicing") == bench.sent[0].bytes
    finish(bench, new)


def test_unparsable_metadata_of_another_consumer_does_not_prevent_startup(bench: Bench) -> None:
    for name, pattern, history in (
        ("overflow", "^a{99999999999}", "{}"),
        ("nested", "^" + "(" * 3000 + ")" * 3000, "{}"),
        ("deep", "^a", "[" * 3000 + "]" * 3000),
        ("huge", "^a", "1e5000"),
    ):
        bench.query(
            "INSERT INTO inbox_group (consumer, cluster_id, group_id, starts, handlers, topics, history)"
            """ VALUES (%s, '', '', '{}', '{"Placed": {}}', ARRAY[%s], %s::jsonb) RETURNING 1""",
            name,
            pattern,
            history,
        )
    finish(bench, named(bench, "billing"))


def test_forged_metadata_rows_of_another_consumer_do_not_prevent_startup(bench: Bench) -> None:
    finish(bench, named(bench, "billing"))
    bench.query(
        "INSERT INTO inbox_group"
        " (consumer, cluster_id, group_id, starts, handlers, history, former_names, topics)"
        " SELECT 'mail', cluster_id, forged, starts, forged::jsonb, forged::jsonb, '{billing}', '{^(,NULL}'"
        " FROM inbox_group, unnest(%s::text[]) AS forged RETURNING 1",
        [
            "1",
            "{}",
            '{"Placed": [{}]}',
            '{"order": {"Placed": {"starts": {"x": 1}}}}',
            '{"order": {"Placed": 1}}',
        ],
    )
    finish(bench, named(bench, "billing"))
    consume(alone(bench, "shipping", distinct_from=["billing", "mail"]), len(bench.sent))
    with pytest.raises(RenamedConsumer):
        alone(bench, "stock").run()


def from_kafka(bench: Bench, name: str) -> dict[str, Any]:
    kafka = {"bootstrap.servers": bench.server.kafka, "group.id": f"{bench.topic}.{name}"}
    return {"kafka": kafka, "topics": [bench.topic], "dsn": bench.dsn}


def test_a_renamed_durable_inbox_keeps_its_queued_jobs(bench: Bench, on_app: ApplicationCommands) -> None:
    old, new, mail = (
        DurableInbox(name, retry=QUICK, **from_kafka(bench, name))
        for name in ("billing", "invoicing", "mail")
    )
    old.handler("Placed")(write_effect)
    new.handler("Placed")(write_effect)
    mail.handler("Viewed")(lambda conn, event: None)
    bench.send({}, kind="Viewed")
    bench.send_many(4, keys=1)
    for app, events in ((old, 4), (mail, 1)):
        assert app._receiver is not None
        consume(app._receiver, events)

    with psycopg.connect(bench.dsn) as conn:
        schema.apply(conn, durable.steps())
        new.put(conn, "Placed", {"n": 4}, key="0")
    new_program()
    on_app(new, printed_step(on_app(new, CHECK, 5)))
    new._new_worker("one", kill=False).run(lambda: new.counters.done == 5)
    assert sorted(bench.effects()) == [0, 1, 2, 3, 4]


def test_renaming_a_webhook_consumer_does_not_resend_webhooks(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    with bench.database.connect() as conn:
        schema.apply(conn, durable.steps() + webhook_tables.steps("inbox", ()))
    old, new = (Webhooks(name, **from_kafka(bench, name)) for name in ("billing", "invoicing"))
    bench.send_many(2)
    assert old._receiver is not None
    consume(old._receiver, 2)

    with pytest.raises(RenamedConsumer):
        new.receive()
    consume(alone(bench, "mail"), 2)  # webhooks are no obstacle for a handler, nor the other way round
    assert "cannot be split" in on_app(new, f"{RENAME} --split", 2)
    assert "cannot be split" in on_app(bench.applying("mail"), f"{RENAME} --split", 2)
    assert on_app.document(new, RENAME)["ids"] == 2
    assert new._receiver is not None
    bench.send_many(1)
    consume(new._receiver, 1)


def test_a_consumer_name_used_only_with_claim_can_be_renamed(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    with psycopg.connect(bench.dsn) as conn:
        claim(conn, "billing", "1")
        conn.commit()
        on_app(DurableInbox("invoicing", dsn=bench.dsn), f"{RENAME} --yes")
        assert claim(conn, "invoicing", ["1", "2"]) == {"2"}
