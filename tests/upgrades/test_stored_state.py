"""Each kind of state that an earlier release has stored is still there after an upgrade, and still counts."""

from __future__ import annotations

import json
import shlex
from collections import Counter

from psycopg.sql import SQL, Identifier

from fixtures.webhooks import SECRET
from support.lost_slot import lose_slot
from support.waiting import until
from support.webhook_receivers import receiving
from upgrades.deployment import FOR_INBOX, MISSING, REPEATED, TABLES, WITH_CONNECTOR, WITH_RELAY, Deployment

PROGRAM = """
import threading, time
from datetime import UTC, datetime
import psycopg
from outbox_consumers.webhooks import DeliveryPolicy, Endpoints, Webhooks
from outbox_pipeline import outbox
from upgraded_application import mailing

hooks = Webhooks("hooks", dsn="", policy=DeliveryPolicy(allow_networks=["127.0.0.1/32"]))
event = {"aggregate_type": "order", "aggregate_id": "1", "event_type": "Placed"}
with psycopg.connect() as conn:
    {}
"""
DELIVER = """threading.Thread(target=hooks.work, daemon=True).start()
    while Endpoints(conn).status()[0]["waiting"]: time.sleep(0.1)"""
DEDUPLICATED = "print(outbox.add(conn, **event, payload={'n': 0}, dedup_key='request'))"


def python(deployment: Deployment, statement: str) -> str:
    return deployment.shell(f"python -c {shlex.quote(PROGRAM.replace('{}', statement))}").strip()


def stored_values(deployment: Deployment) -> Counter[tuple[str, str, str]]:
    """Count the values of every table, with their table and column."""
    sql, values = deployment.pipeline.sql, Counter()
    for (table,) in sql("SELECT tablename FROM pg_tables WHERE schemaname = 'public'"):
        if "heartbeat" not in table:
            for (row,) in sql(SQL("SELECT to_jsonb(t) FROM {} AS t").format(Identifier(table)).as_string()):
                values.update((table, column, json.dumps(value)) for column, value in row.items())
    return values


def test_keys_timers_webhooks_and_the_relays_dead_letters_are_kept(old: Deployment, new: Deployment) -> None:
    new = new.with_variables(HOOK_SECRET=SECRET)
    old.pipeline.sql(TABLES)
    old.shell("outboxctl relay --init && outboxctl inbox init --webhooks")
    with receiving() as receiver:
        endpoint = f"'acme', '{receiver.url}/acme', events=['*'], secret='${{env:HOOK_SECRET}}'"
        python(old, f"Endpoints(conn).add({endpoint}, allow_http=True)")
        python(old, "conn.execute('SELECT'); [hooks.publish(conn, 'Paid', n, key='1') for n in range(3)]")
        python(old, "mailing.put(conn, 'Placed', {'n': 0}, run_at=datetime(2100, 1, 1, tzinfo=UTC))")
        assert python(old, DEDUPLICATED) != "None"
        old.pipeline.sql("ALTER TABLE outbox ALTER aggregate_id DROP NOT NULL")
        old.pipeline.sql("INSERT INTO outbox VALUES (gen_random_uuid(), 'order', NULL, 'A', 1, NULL, now())")
        old.shell("outboxctl relay --until-empty", codes=(4,))
        old.pipeline.sql("ALTER TABLE outbox ALTER aggregate_id SET NOT NULL")
        old.shell("outboxctl status", codes=(0, 4, 5))
        before = stored_values(old)

        for _ in range(2):
            new.follow(WITH_RELAY + FOR_INBOX.replace("--durable", "--webhooks"))
            assert before - stored_values(new) == Counter()

        assert python(new, DEDUPLICATED) == "None"
        assert len(json.loads(new.shell("outboxctl --json dead-letters outbox list"))) == 1
        python(new, DELIVER)
        assert receiver.data() == [0, 1, 2]


def test_a_gap_that_an_earlier_release_has_recorded_stays_open_until_it_is_recovered(
    old: Deployment, new: Deployment
) -> None:
    old.set_up(relay=False)
    old.write(100)
    until(lambda: not json.loads(old.shell("outboxctl audit --json", codes=(0, 4, 5)))["missing"])
    old.shell("outboxctl status", codes=(0, 4))  # stores the checkpoint

    old.shell("outboxctl connectors stop")
    old.write(100)
    site = old.pipeline.site
    lose_slot(site.database, site.definition.postgres.slot)
    old.pipeline.sql(f"SELECT pg_drop_replication_slot('{site.definition.postgres.slot}')")
    old.shell("outboxctl apply --no-wait", codes=(1,))  # creates the slot, and reports the stopped connector
    old.shell("outboxctl connectors offsets reset --yes && outboxctl connectors resume")
    old.shell("outboxctl status", codes=(5,))

    new.follow(WITH_CONNECTOR + FOR_INBOX)
    new.shell("outboxctl status", codes=(5,))
    new.shell("outboxctl recover")
    with new.consuming():
        new.await_effects()
    assert (new.count(MISSING), new.count(REPEATED)) == (0, 0)
    new.check_health()
