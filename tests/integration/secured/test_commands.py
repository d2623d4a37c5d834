"""Every command works on secured servers with the rights that docs/how-to/deploy/secure.md lists for it."""

from __future__ import annotations

import json
import subprocess
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import pytest
import requests

from fixtures.secured import MARK, PASSWORD, SecuredShop, add_property, apply_page, await_delivery, configured
from local_stack import acls, credentials
from local_stack.exports import variables
from outbox_pipeline.live_pipeline import lock_key
from support import secured_page as page
from support.free_port import free_port
from support.harness import PROGRAM
from support.waiting import PATIENCE_SECONDS, until

HEARTBEATS = "shop.public.outbox_heartbeat"

pytestmark = pytest.mark.slow


@pytest.fixture(params=page.LOGINS)
def shop(request: pytest.FixtureRequest, secured_shop: SecuredShop) -> SecuredShop:
    """The shop with each kind of login to Kafka."""
    return replace(secured_shop, login=request.param)


def status(shop: SecuredShop) -> dict[str, Any]:
    return shop.attempt("--json status --interval 0.2 --no-history").document()


def proves_delivery(document: dict[str, Any]) -> bool:
    return document["unreachable"] == [] and bool(document["reconciliation"]["delivered"])


def keys_in(shop: SecuredShop, topic: str) -> list[str]:
    """Read the keys that a topic shows within a moment, as Kafka's administrator."""
    reader = replace(shop, login="scram", environ=variables(shop.instance))
    lines = reader.run(f"--json tail --from-beginning --topic {topic} --timeout 1").out.splitlines()
    return [json.loads(line)["key"] for line in lines]


def test_the_connect_worker_has_exactly_the_documented_acls(secured_shop: SecuredShop) -> None:
    assert acls.granted(secured_shop.admin, credentials.WORKER) == page.RIGHTS["Connect worker"].acls


def test_secured_kafka_connect_creates_the_topic_of_a_new_aggregate_type(secured_shop: SecuredShop) -> None:
    secured_shop.run("send payment 1 Paid {}")
    await_delivery(secured_shop)


@pytest.mark.parametrize(
    "command",
    [
        "plan",
        f"tail --from-beginning --max 1 --timeout {PATIENCE_SECONDS}",
        "audit",
        "inbox maintain billing:app",
    ],
    ids=lambda command: command.split()[0],
)
def test_commands_that_read_kafka_work_with_each_authentication_method(
    shop: SecuredShop, command: str
) -> None:
    shop.run(command)


def test_trace_command_finds_an_event_by_its_key_on_secured_servers(secured_shop: SecuredShop) -> None:
    command = f"--json trace --key {secured_shop.send()} --limit 1"
    until(lambda: secured_shop.attempt(command).document()["events"][0]["groups"], "the event's record")


def test_status_confirms_delivery_on_secured_servers(shop: SecuredShop) -> None:
    shop.send()
    document = until(lambda: proves_delivery(seen := status(shop)) and seen, "a proof of delivery")
    assert document
    [note] = document["notes"]  # the consumer has a database of its own
    assert note.startswith("dead letters were not checked for billing")
    assert [group["name"] for group in document["groups"]] == ["billing"]
    assert document["heartbeat"]["allowed"]


def test_status_shows_the_session_that_holds_the_pipeline_lock(secured_shop: SecuredShop) -> None:
    with secured_shop.connect("shop_app", application_name="a forgotten shell") as conn:
        conn.execute("SELECT pg_advisory_lock(hashtextextended(%s, 0))", [lock_key("shop")])
        shown = " ".join(secured_shop.attempt("status --interval 0.2 --wait 0 --no-history").out.split())
        holder = f"shop_app (a forgotten shell, pid {conn.info.backend_pid}, 127.0.0.1)"
    assert f"{holder} holds the pipeline's lock" in shown
    until(lambda: "lock" not in " ".join(status(secured_shop)["notes"]), "the end of the session")


def test_doctor_reports_a_role_that_can_always_delete_outbox_rows(secured_shop: SecuredShop) -> None:
    secured_shop.sql("ALTER ROLE shop_app SET outbox.allow_delete = on")
    try:
        findings = secured_shop.attempt("--json doctor").document()["findings"]
    finally:
        secured_shop.sql("ALTER ROLE shop_app RESET outbox.allow_delete")
    causes = {finding["code"]: finding["cause"] for finding in findings}
    assert "always on for role shop_app" in causes["delete_always_allowed"]


def test_status_with_a_connect_url_option_uses_the_credentials_from_outbox_yaml(
    secured_shop: SecuredShop,
) -> None:
    url = variables(secured_shop.instance)["OUTBOX_CONNECT_URL"]
    command = f"--json status --url {url} --connector shop-outbox --interval 0.2 --wait 0 --no-history"
    document = secured_shop.attempt(command).document()
    assert document["connector"]["state"] == "RUNNING"
    assert document["slot"]["name"]


def test_watch_sends_heartbeats_and_confirms_delivery_on_secured_servers(secured_shop: SecuredShop) -> None:
    shop = replace(secured_shop, login="oauth_cb", sections={"watch": {"heartbeat_interval": "1s"}})
    address = f"127.0.0.1:{free_port()}"

    def has_seen_a_heartbeat() -> bool:
        with suppress(requests.RequestException):
            document = requests.get(f"http://{address}/status.json", timeout=PATIENCE_SECONDS).json()
            return document.get("canary_seconds") is not None and proves_delivery(document)
        return False

    shop.send()
    with shop.started(f"watch --interval 1 --no-history --no-maintenance --serve {address}") as (process, _):
        until(
            lambda: process.poll() or has_seen_a_heartbeat(), "the arrival of a heartbeat", pause_seconds=0.5
        )
    assert process.returncode == 0


def test_a_consumer_handles_events_and_publishes_dead_letters_on_secured_servers(shop: SecuredShop) -> None:
    good, bad = shop.send(), shop.send(total=-1)
    with shop.started("consume billing:app") as (process, _):
        until(
            lambda: process.poll() or (good,) in shop.sql("TABLE invoice", database="billing"),
            "the invoice",
            pause_seconds=0.3,
        )
        until(lambda: process.poll() or bad in keys_in(shop, "billing.dead"), "the dead letter")
    assert process.returncode == 0
    assert shop.sql("TABLE invoice", database="billing").count((good,)) == 1


def consume_one(shop: SecuredShop, application: str, effects: str) -> None:
    """Send an event, and run a consumer until the query `effects` returns the event's key."""
    key = shop.send()
    with shop.started(f"consume billing:{application}") as (process, _):
        until(
            lambda: process.poll() or (key,) in shop.sql(effects, database="billing"),
            "the effect",
            pause_seconds=0.3,
        )
    assert process.returncode == 0


def test_audit_counts_applied_consumer_events_on_secured_servers(secured_shop: SecuredShop) -> None:
    consume_one(secured_shop, "app", "TABLE invoice")
    # The exit code depends on what other tests have left, such as dead letters.
    account = secured_shop.attempt("--json audit --inbox billing:app").document()["account"]
    assert account["states"]["applied"] > 0


def test_a_consumer_that_queues_events_in_postgres_handles_them_on_secured_servers(
    secured_shop: SecuredShop,
) -> None:
    consume_one(replace(secured_shop, login="oauth_cb"), "durable", "TABLE archived_order")


STATIC_MEMBER: Final = """
import logging

def oauth_cb(config):
    if assigned:
        raise ConnectionError("the token service is down")
    return kafka_login.oauth_cb(config)

class NoteAssignment(logging.Handler):
    def emit(self, record):
        if "assigned" in record.getMessage():
            assigned.append(record)

assigned = []
logging.getLogger("outbox_consumers").addHandler(NoteAssignment())
kafka |= {"oauth_cb": oauth_cb, "group.instance.id": "one", "session.timeout.ms": 6000}
app = Consumer("""


def test_a_static_kafka_consumer_keeps_running_while_the_oauth_token_service_is_down(
    secured_shop: SecuredShop, tmp_path: Path
) -> None:
    """Its check for partitions without an owner needs a new client, and therefore a new token."""
    (tmp_path / "billing.py").write_text(page.consumer("oauth_cb").replace("app = Consumer(", STATIC_MEMBER))
    (tmp_path / "kafka_login.py").write_text(page.block(page.TOKEN_LOGINS["oauth_cb"], "python"))
    shop = replace(secured_shop, login="oauth_cb", environ={"PYTHONPATH": str(tmp_path)})

    with shop.started("consume billing:app") as (process, log):
        until(lambda: process.poll() or "cannot check now" in log.read_text(), "the check")
        key = shop.send()
        until(lambda: process.poll() or (key,) in shop.sql("TABLE invoice", database="billing"), "the effect")
    assert process.returncode == 0


def test_switching_to_the_relay_and_back_works_on_secured_servers(
    secured_shop: SecuredShop, capfd: pytest.CaptureFixture[str]
) -> None:
    shop = secured_shop
    shop.run("switch --to relay")
    try:
        shop.sql("DELETE FROM outbox_publisher")  # as at the first start: the relay stores the publisher
        for login, options in (("scram", ""), ("oidc", ""), ("oauth_cb", "--workers 2")):
            shop.send()
            replace(shop, login=login).run(f"relay {options} --until-empty")
            assert shop.sql("TABLE outbox") == []
        assert until(lambda: status(shop)["relay"], "a sample of the relay")["dead_letters"] == 0
        shop.send()
        wrong_secret = replace(shop, login="oidc", environ={"OUTBOX_KAFKA_PASSWORD": MARK})
        with wrong_secret.started("relay --until-empty") as (process, log):
            assert process.wait(PATIENCE_SECONDS) == 6
        assert "the login failed" in log.read_text().splitlines()[-1]
        assert "rdkafka" not in capfd.readouterr().err

        # A pipeline that began with the relay has no topic for heartbeats.
        shop.admin.delete_topics([HEARTBEATS])[HEARTBEATS].result()
        until(lambda: HEARTBEATS not in shop.admin.list_topics().topics, "the deletion of the topic")
        without = page.acls_in(f"CREATE on topic `{HEARTBEATS}`")
        denied = replace(shop, without=without).attempt("switch --to cdc")
        assert (denied.code, shop.sql("SELECT slot_name FROM pg_replication_slots")) == (6, []), denied.err
        assert "grant this user CREATE on it" in denied.err
    finally:
        shop.run("switch --to cdc")
    shop.send()
    await_delivery(shop)
    audit = shop.run("--json audit").document()
    assert (audit["delivered"], audit["duplicated"]) == (audit["written"], 0)


def test_recover_republishes_events_after_a_dropped_slot_on_secured_servers(
    secured_shop: SecuredShop,
) -> None:
    shop = secured_shop
    shop.run("connectors stop")
    released = "SELECT slot_name FROM pg_replication_slots WHERE NOT active"
    until(lambda: shop.sql(released), "the release of the slot", pause_seconds=0.3)
    shop.run("send refund 1 Refunded {}")  # its topic does not exist
    replayed = shop.attempt("replay --aggregate refund 1 --reason test")
    shop.sql("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots")
    shop.send()

    denied = replace(shop, without=page.acls_in("CREATE on topic `shop.event.*`")).attempt("recover")
    slots_afterwards = shop.sql("SELECT slot_name FROM pg_replication_slots")
    shop.run("recover")

    assert (denied.code, slots_afterwards) == (6, []), denied.err
    assert "topic shop.event.refund" in denied.err
    assert "grant this user CREATE on it" in denied.err
    assert replayed.code == 7, replayed.err
    assert "topic shop.event.refund does not exist" in replayed.err
    assert shop.run("--json audit").document()["missing"] == []


def test_resharding_to_two_shards_and_back_works_on_secured_servers(secured_shop: SecuredShop) -> None:
    shop = secured_shop
    further = {acls.Acl("WRITE", "TOPIC", f"shop-{n}of2.public.outbox_heartbeat") for n in (1, 2)}
    acls.grant(shop.admin, credentials.WORKER, further)
    try:
        shop.run("reshard 2")
        slots_between = shop.sql("SELECT slot_name FROM pg_replication_slots ORDER BY 1")
        sharded = replace(shop, sections={"postgres": {"shards": 2}})
        sharded.send()
        sharded.run("reshard 1")
    finally:
        acls.revoke(shop.admin, credentials.WORKER, further)

    assert slots_between == [("shop_outbox_1of2",), ("shop_outbox_2of2",)]
    until(lambda: not any("of2" in name for name in shop.admin.list_topics().topics), "the topics' deletion")
    shop.send()
    await_delivery(shop)
    assert shop.run("--json audit").document()["missing"] == []


@pytest.mark.usefixtures("quick_apply")
def test_replay_apply_prune_and_destroy_work_on_secured_servers(secured_shop: SecuredShop) -> None:
    """The changed connector logs in with a password full of special characters, from a file."""
    shop, file = secured_shop, secured_shop.instance.connector_secrets_file
    key = shop.send()
    replace(shop, login="oauth_cb").run(f"replay --aggregate order {key} --reason test")
    until(lambda: keys_in(shop, "shop.event.order").count(key) == 2, "the second record")
    add_property(file, "special", PASSWORD)
    sections = {
        "postgres": {"connector": {"password": f"${{file:{file}:special}}"}},
        "kafka": {"defaults": {"partitions": 3, "config": {"retention.ms": "2209600000"}}},
    }
    changed = replace(shop, role="postgres", sections=sections, environ={"OUTBOX_CDC_PASSWORD": PASSWORD})
    changed.run("apply --add-partitions")
    changed.run("plan")
    replace(shop, sections={"outbox": {"retention": "1s"}}).run("prune")
    assert (key,) not in shop.sql("SELECT aggregate_id FROM outbox")
    shop.run("destroy --data --yes")
    apply_page(shop)
    shop.send()
    await_delivery(shop)


ASYNCPG_CONSUMER = """
import os
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from outbox_consumers import Consumer

engine = create_async_engine(os.environ["DATABASE_URL"], connect_args={"ssl": True})
app = Consumer("billing", kafka={"bootstrap.servers": "-"}, topics=["-"], sessions=async_sessionmaker(engine))
"""


@pytest.mark.parametrize("is_trusted", [True, False])
def test_an_asyncpg_engine_with_ssl_true_trusts_the_authorities_of_the_machine(
    secured_shop: SecuredShop, tmp_path: Path, is_trusted: bool
) -> None:
    instance = secured_shop.instance
    (tmp_path / "hosted.py").write_text(ASYNCPG_CONSUMER, "utf-8")
    login = f"postgres:{quote(instance.passwords()['postgres'])}@127.0.0.1:{instance.ports['postgres']}"
    environ = {"HOME": str(tmp_path), "DATABASE_URL": f"postgresql+asyncpg://{login}/billing"}
    if is_trusted:
        environ["SSL_CERT_FILE"] = str(instance.tls / "ca.crt")

    with configured(secured_shop, "pg_hba.conf", "hostssl all all all scram-sha-256\n"):
        command = [PROGRAM, "dead-letters", "list", "hosted:app"]
        done = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True, check=False)
    assert (done.returncode == 0, "certificate" in done.stderr) == (is_trusted, not is_trusted), done.stderr
