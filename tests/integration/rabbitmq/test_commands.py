"""The commands of outboxctl for a definition that names RabbitMQ and no Kafka."""

from __future__ import annotations

import os
import re
import subprocess
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from ipaddress import ip_address
from pathlib import Path

import psutil
import pytest
import requests

from fixtures.rabbitmq import EXCHANGE, QUEUE, ToRabbitMQ, processes_of
from fixtures.stack import Stack
from outbox_connectors.definition_file import loading
from outbox_connectors.errors import ExitCode
from outbox_pipeline import outbox
from outbox_pipeline.relay.worker_session import RelaySession
from outbox_pipeline.servers.state import publisher
from support import pages
from support.harness import PROGRAM, Pipeline
from support.table_structure import create_gap_table
from support.waiting import PATIENCE_SECONDS, until

pytestmark = pytest.mark.needs("rabbitmq")


@pytest.mark.slow
def test_the_rabbitmq_test_server_listens_only_on_loopback_addresses(rabbitmq: Stack) -> None:
    sockets = []
    for process in processes_of(rabbitmq):
        with suppress(psutil.NoSuchProcess):  # the broker starts programs that end at once
            sockets += process.net_connections()
    listening = [one.laddr for one in sockets if one.status == psutil.CONN_LISTEN]
    assert len({address.port for address in listening}) == 5
    assert all(ip_address(address.ip).is_loopback for address in listening)


def test_plan_lists_and_apply_creates_the_outbox_table_and_the_rabbitmq_exchange(
    unapplied: ToRabbitMQ,
) -> None:
    site = unapplied
    assert site.await_verdict("table_missing")["next_step"]["commands"][0].endswith(" apply")
    assert [site.run(command).code for command in ("relay", "audit")] == [1, 1]
    assert "create it, or set relay.declare" in site.run("apply", relay={"declare": False}).err
    assert site.run("apply", "--dry-run").code == 3
    planned = site.run("--json", "plan").document()["objects"]
    missing = [one["kind"] for one in planned if one["state"] == "missing"]
    assert missing == ["table", "dedup", "index", "checkpoint", "relay", *["index"] * 4, "exchange"]
    assert "bind queues" in site.run("apply").err
    with site.channel() as channel:
        channel.exchange_declare("fanout", "fanout", durable=True)
    assert "inequivalent arg 'type'" in site.run("plan", relay={"exchange": "fanout"}).out
    assert site.run("plan", relay={"exchange": "fanout", "declare": False}).code == 0
    assert site.await_verdict("relay_not_running")["unreachable"] == []

    site.bind("order")
    site.permit(write=EXCHANGE, configure="^$", read="^$")  # all that the relay needs
    site.manage("PUT", "topic-permissions/{}/outbox", exchange=EXCHANGE, write="^order$", read="^$")
    assert "routing key order" in site.run("send", "order", "1", "OrderPlaced", "{}").err
    assert site.carry() == 1
    for command in ("plan", "apply", "slots", "alerts", "prune", "audit", "dead-letters outbox list"):
        answer = site.run("--json", *command.split())
        assert answer.code == 0, answer.err
    assert "does not read RabbitMQ's queues" in site.run("audit").out


def test_commands_for_rabbitmq_do_not_require_kafka_or_a_connector(to_rabbitmq: ToRabbitMQ) -> None:
    site = to_rabbitmq
    event = site.run("send", "order", "1", "OrderPlaced", "{}").out.strip()
    for command in (
        "ddl",
        f"trace {event}",
        "support-bundle",
        "relay --init",
    ):
        answer = site.run("--json", *command.split())
        assert answer.code != ExitCode.USAGE, answer.err
        assert not re.search("this command is for|has no connector", answer.out + answer.err), command


@pytest.mark.slow
def test_doctor_reports_why_events_cannot_reach_rabbitmq_queues(unapplied: ToRabbitMQ) -> None:
    site = unapplied

    def examined(**relay: object) -> tuple[int, set[str]]:
        answer = site.run("--json", "doctor", relay=relay)
        codes = {finding["code"].replace("-", "_") for finding in answer.document()["findings"]}
        assert "relay_not_running" in codes or "table_missing" in codes
        return answer.code, codes - {"relay_not_running"}

    assert examined()[1] >= {"table_missing", "exchange_missing"}
    assert site.run("apply").code == 0
    site.bind("order")
    assert examined() == (4, set())
    with site.channel() as channel:
        channel.exchange_declare("fanout", "fanout", durable=True)
    assert examined(exchange="fanout") == (5, {"exchange_blocked"})
    assert examined(queues=["gone"]) == (4, {"exchange_unwritable"})
    assert examined(url="amqp://outbox@127.0.0.1:1") == (6, {"rabbitmq_unreachable"})
    assert examined(queues=[QUEUE]) == (6, set())  # only the management API shows that it is bound
    with site.channel() as channel:
        channel.queue_declare("unbound", durable=True)
    managed = site.servers.environ["OUTBOX_RABBITMQ_MANAGEMENT_URL"]
    assert examined(queues=[QUEUE, "unbound"], management_url=managed) == (5, {"events_unroutable"})
    site.permit(write="^$")
    assert examined() == (4, {"exchange_unwritable"})


@pytest.mark.slow
def test_destroy_keeps_outbox_rows_and_a_rabbitmq_exchange_that_is_in_use(to_rabbitmq: ToRabbitMQ) -> None:
    site = to_rabbitmq

    def destroyed(*options: str, **relay: object) -> dict[str, str]:
        answer = site.run("--json", "destroy", "--yes", *options, relay=relay)
        assert answer.code == 0, answer.err
        return {one["name"]: one["action"] for one in answer.document()["objects"]}

    site.write(3)
    assert site.run("destroy", "--data").code == 2  # not confirmed
    assert destroyed("--data", "--dry-run")["public.outbox"] == "remove"
    assert set(destroyed().values()) == {"keep"}  # a queue is bound to the exchange
    assert site.carry() == 3
    with site.channel() as channel:
        channel.queue_unbind(QUEUE, EXCHANGE, "order")
    assert destroyed(declare=False)[EXCHANGE] == "keep"
    site.permit(configure="^$")
    assert destroyed()[EXCHANGE] == "keep"
    site.permit()
    gone = {"url": "amqp://outbox@127.0.0.1:1"}
    assert "--skip rabbitmq" in site.run("destroy", "--yes", "--data", relay=gone).err
    assert destroyed("--skip", "rabbitmq", **gone)[EXCHANGE] == "keep"
    found = destroyed()
    assert (found[EXCHANGE], found["public.outbox"]) == ("removed", "keep")
    assert set(destroyed("--data").values()) == {"absent", "removed"}
    with site.site.database.connect() as conn:
        assert conn.execute("SELECT relname FROM pg_class WHERE relname LIKE 'outbox%'").fetchall() == []
    assert len(site.take()) == 3


def test_destroy_keeps_a_rabbitmq_exchange_that_has_an_alternate_exchange(unapplied: ToRabbitMQ) -> None:
    site = unapplied
    with site.channel() as channel:
        channel.exchange_declare(EXCHANGE, "topic", durable=True, arguments={"alternate-exchange": "rest"})
    assert site.run("apply").code == 0
    assert site.run("destroy", "--yes", "--data").code == 0
    with site.channel() as channel:
        channel.exchange_declare(EXCHANGE, passive=True)


def test_destroy_keeps_an_outbox_that_another_publisher_uses(to_rabbitmq: ToRabbitMQ) -> None:
    site = to_rabbitmq

    def why_kept() -> str:
        found = site.run("--json", "destroy", "--yes", "--data").document()["objects"]
        return str(next(one["why"] for one in found if one["name"] == "public.outbox"))

    site.write(3)
    with site.site.database.connect() as conn:
        conn.execute("CREATE PUBLICATION theirs FOR TABLE outbox")
        assert "theirs" in why_kept()
        conn.execute("DROP PUBLICATION theirs; CREATE PUBLICATION theirs FOR ALL TABLES")
        assert re.search(
            r"remove +table +public.outbox +publication theirs", site.run("destroy", "--data").out
        )
        conn.execute("DROP PUBLICATION theirs; UPDATE outbox_relay SET pipeline = 'other'")
        assert "pipeline other" in why_kept()
        assert "pipeline other" in site.run("audit").err
        conn.execute("UPDATE outbox_relay SET pipeline = %s", [site.definition.pipeline])
        conn.execute(
            "SELECT pg_advisory_lock_shared(hashtext('outbox-relay public.outbox'), 0)"
        )  # as a worker
        assert "a relay is running" in why_kept()
    assert site.carry() == 3


def test_destroy_with_rabbitmq_is_rejected_while_a_connector_slot_exists(to_rabbitmq: ToRabbitMQ) -> None:
    site, slot = to_rabbitmq, to_rabbitmq.definition.postgres.slot
    with site.site.database.connect() as conn:
        conn.execute("SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", [slot])
        try:
            assert site.run("destroy", "--data", "--yes").code == ExitCode.REFUSED
            assert "slot_blocks_relay" in site.run("doctor").out
        finally:
            conn.execute("SELECT pg_drop_replication_slot(%s)", [slot])
    assert site.run("plan").code == 0


@pytest.mark.slow
def test_the_relay_connects_to_rabbitmq_over_tls_and_reports_connection_errors(
    to_rabbitmq: ToRabbitMQ,
) -> None:
    site, environ = to_rabbitmq, to_rabbitmq.servers.environ
    folder, url = (
        environ["OUTBOX_RABBITMQ_TLS"],
        environ["OUTBOX_RABBITMQ_TLS_URL"] + site.definition.pipeline,
    )
    by_password = {"url": url.replace("//", "//outbox@"), "ca_file": f"{folder}/ca.crt"}
    certificate = {"cert_file": f"{folder}/outbox.crt", "key_file": f"{folder}/outbox.key"}
    for login in by_password, {**by_password, **certificate, "url": url, "password": ""}:
        site.write(20)
        assert site.run("relay", "--until-empty", relay=login).code == 0
    assert site.ledger().clean

    http = environ["OUTBOX_RABBITMQ_MANAGEMENT_URL"]
    for changed, code, problem in (
        ({**by_password, "ca_file": ""}, 6, "certificate verify failed"),
        (
            {**by_password, "url": by_password["url"].replace("127.0.0.1", "localhost")},
            6,
            "Hostname mismatch",
        ),
        ({**by_password, "ca_file": "/missing"}, 2, "cannot be loaded"),
        ({"password": "wrong"}, 6, "rejects the login"),
        ({"password": "${env:NOT_SET}"}, 2, "is empty or not set"),
        ({"url": environ["OUTBOX_RABBITMQ_URL"] + "other"}, 6, "check the virtual host"),
        ({"url": "amqp://outbox@127.0.0.1:1"}, 6, "Connection refused"),
        ({"url": http.replace("http://", "amqp://outbox@")}, 6, "check relay.url"),
        ({"exchange": "other"}, 6, "exchange other does not exist"),
    ):
        answer = site.run("relay", "--until-empty", relay=changed)
        assert (answer.code, answer.err.count("\n"), problem in answer.err) == (code, 1, True), answer.err


@pytest.mark.slow
def test_status_and_watch_show_rabbitmq_queues_without_publishing_to_them(to_rabbitmq: ToRabbitMQ) -> None:
    site = to_rabbitmq
    site.bind("#")
    site.write(30)
    managed = {"management_url": site.servers.environ["OUTBOX_RABBITMQ_MANAGEMENT_URL"]}
    with site.relaying():
        wrong = {"management_url": "http://127.0.0.1:1"}
        assert "queues are not shown" in site.await_verdict("healthy", relay=wrong)["notes"][0]
        expected = [{"name": QUEUE, "messages": 30, "consumers": 0}]
        until(
            lambda: (site.status(relay=managed)["rabbitmq"] or {}).get("queues") == expected, pause_seconds=1
        )
        until(lambda: "30 messages" in site.run("status", "--no-history", relay=managed).out)
        command = [
            PROGRAM,
            "-f",
            site.changed(relay=managed),
            "watch",
            "--no-history",
            "--serve",
            "127.0.0.1:0",
        ]
        watch = subprocess.Popen(
            list(map(str, command)), stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
        )
        site.started.append(watch)
        assert watch.stderr is not None
        url = watch.stderr.readline().split()[-1]
        for path, text in (
            ("metrics", f'queue="{QUEUE}"}} 30.0'),
            ("metrics", 'source="rabbitmq"} 1.0'),
            ("", EXCHANGE),
        ):
            await_served(url + path, text)
    assert site.ledger().clean


def await_served(url: str, text: str) -> None:
    until(lambda: text in requests.get(url, timeout=PATIENCE_SECONDS).text, text, pause_seconds=0.5)


@pytest.mark.slow
def test_the_rabbitmq_guide_example_applies_a_duplicated_event_only_once(
    unapplied: ToRabbitMQ, tmp_path: Path
) -> None:
    site, database = unapplied, unapplied.site.database
    for saved in ("rabbitmq_billing.py", "billing.sql"):
        (tmp_path / saved).write_bytes((pages.ROOT / "examples" / saved).read_bytes())
    (tmp_path / "dsn").write_text(database.conninfo)
    environ = {
        **site.servers.environ,
        "PATH": f"{PROGRAM.parent}:{os.defpath}",
        "PGDATABASE": database.name,
        "BILLING_DSN": database.conninfo,
        "OUTBOX_FILE": "guide.yaml",
        "OUTBOX_RABBITMQ_URL": site.site.document["relay"]["url"],
    }
    (guide,) = pages.code("how-to/extras/rabbitmq", "sh")
    guide = guide.replace("init shop", f"init {site.definition.pipeline}")
    subprocess.run(["sh", "-ec", guide], env=environ, cwd=tmp_path, check=True)

    audit = ("--json", "audit", "--inbox", f"@{tmp_path / 'dsn'}", "--settle", "0")
    assert "outbox.rows: kept" in site.run(*audit, outbox={"rows": "deleted"}).err
    site.run("send", "order", "2", "OrderPlaced", '{"total": 7}')
    site.copied()
    assert site.carry() == 1
    site.put_back()
    site.write(1)
    assert site.carry() == 2
    assert site.run(*audit, "--type", "Counted").document()["account"]["ids"]["missing"] == list(site.written)

    def billed() -> bool:
        subprocess.run(["sh", "-c", guide.splitlines()[-1]], env=environ, cwd=tmp_path, check=True)
        return site.run(*audit).code == 0

    until(billed)
    with site.connect() as conn:
        invoices = conn.execute("SELECT order_id, total FROM invoice ORDER BY 1").fetchall()
    assert invoices == [("1", 5), ("2", 7)]


def test_the_rabbitmq_relay_does_not_publish_an_outbox_that_is_used_for_kafka(
    to_rabbitmq: ToRabbitMQ,
) -> None:
    definition, relay_once = to_rabbitmq.definition, ("relay", "--until-empty")
    with to_rabbitmq.connect() as conn:
        create_gap_table(conn, definition)  # as `apply` does for a connector
        assert to_rabbitmq.run("send", "order", "1", "Placed", "{}").code == ExitCode.OK
        conn.execute("DROP TABLE IF EXISTS public.outbox_publisher")
        publisher.create_table(conn, definition)
        assert "a connector was set up" in to_rabbitmq.run(*relay_once).err
        conn.execute("DROP TABLE IF EXISTS public.outbox_gap")
    example = loading.load(Path(__file__).parents[3] / "connectors" / "outbox.yaml", {})
    postgres = replace(definition.postgres, login=example.postgres.login)
    to_kafka = replace(definition, destination=example.kafka, postgres=postgres)
    with closing(RelaySession.open(to_kafka, 8)) as other:
        other.conn.execute("SET idle_session_timeout = 0")
        assert other.try_enter()
        refused = to_rabbitmq.run(*relay_once)
        assert refused.code == ExitCode.REFUSED
        assert "another relay publishes to Kafka" in refused.err
    until(lambda: to_rabbitmq.run(*relay_once).code == ExitCode.OK, "a relay that is admitted")
    assert len(to_rabbitmq.take_ids()) == 1


@pytest.mark.slow
@pytest.mark.usefixtures("quick_apply")
def test_switch_command_lets_the_rabbitmq_relay_take_over_from_a_former_connector(
    own_pipeline: Pipeline, to_rabbitmq: ToRabbitMQ
) -> None:
    connector, database = own_pipeline, own_pipeline.site.database
    relayed = partial(to_rabbitmq.run, postgres={"admin": database.conninfo, "database": database.name})
    assert connector.run("apply").code == ExitCode.OK
    connector.run("send", "order", "1", "InKafka", "{}")
    until(lambda: connector.run("audit").code == ExitCode.OK, "the event in Kafka")
    assert connector.run("destroy", "--yes").code == ExitCode.OK
    with database.connect() as conn:
        conn.execute("DROP TABLE IF EXISTS public.outbox_publisher")
        with conn.transaction():
            waiting = outbox.add(conn, aggregate_type="order", aggregate_id="2", event_type="New", payload={})
    assert relayed("apply").code == ExitCode.OK
    refused = relayed("relay", "--until-empty").err
    assert "a connector was set up" in refused

    assert "with the connector's definition file" in refused
    for command in re.findall(r"outboxctl ([^,:]+)", refused):
        answer = connector.run(*command.split())
        assert answer.code == ExitCode.OK, answer.err
    admitted = relayed("relay", "--until-empty")
    assert admitted.code == ExitCode.OK, admitted.err
    assert to_rabbitmq.take_ids() == [str(waiting)]
