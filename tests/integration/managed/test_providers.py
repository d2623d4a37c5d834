"""A pipeline's whole life on an imitation of each managed service, with the connector and with the relay."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import psycopg
import pytest
from confluent_kafka import Consumer, TopicPartition

from fixtures.provision import NewSite
from fixtures.stack import Stack, in_use, run, running_stack
from outbox_pipeline import outbox
from outbox_pipeline.servers.postgres import providers
from support.harness import Answer, Pipeline
from support.imitated_providers import ADMIN, IMITATIONS, Imitation, hand_over, imitating
from support.waiting import PATIENCE_SECONDS, until

pytestmark = [pytest.mark.needs("openssl"), pytest.mark.usefixtures("quick_apply")]

EACH = pytest.mark.parametrize("imitation", IMITATIONS, ids=lambda one: one.name)
NEON = next(one for one in IMITATIONS if one.name == "Neon")
WATCHER_PASSWORD = "the watcher's password"
# What a status without the disk's size says about the WAL limit.
WAL_ADVICE = {
    "Amazon RDS": "max_slot_wal_keep_size = 10240 (MB) in the DB parameter group",
    "Amazon Aurora": "max_slot_wal_keep_size = 10240 (MB) in the DB cluster parameter group",
    "Cloud SQL": "max_slot_wal_keep_size = 102400 (MB) under Edit > Flags",
    "Azure": "watch.disk.size",
}


@pytest.fixture(scope="module")
def server(stack: Stack) -> Iterator[Stack]:
    """A PostgreSQL of its own, because roles and settings apply to a whole server."""
    name = f"{stack.name}-managed"
    with in_use(name):
        run(name, "up", "--postgres", "18", "postgres")
        own = {key: value for key, value in running_stack(name).environ.items() if key.startswith("PG")}
        yield Stack(name, {**stack.environ, **own})


@dataclass
class Customer:
    """Runs commands as the provider's administrator, and keeps a ledger of the events."""

    pipeline: Pipeline
    written: set[str] = field(default_factory=set)

    def run(self, line: str, *codes: int) -> Answer:
        done = self.pipeline.run(*line.split())
        assert done.code in (codes or (0,)), done.out + done.err
        assert not re.search(f"ALTER SYSTEM|{WATCHER_PASSWORD}", done.out + done.err)
        return done

    def write(self) -> None:
        with self.pipeline.site.admin() as conn, conn.transaction():
            self.written.add(
                str(outbox.add(conn, {}, event_type="Placed", aggregate_type="order", aggregate_id=1))
            )

    def delivered(self) -> set[str]:
        kafka = self.pipeline.site.definition.kafka
        reader = Consumer({**kafka.client, "group.id": "ledger", "enable.auto.commit": False})
        partitions = [TopicPartition(kafka.topic_of("order"), number, 0) for number in range(2)]
        count = sum(reader.get_watermark_offsets(one, PATIENCE_SECONDS)[1] for one in partitions)
        reader.assign(partitions)
        ids = {dict(one.headers())["id"].decode() for one in reader.consume(count, PATIENCE_SECONDS)}
        reader.close()
        return ids

    def prune_everything(self) -> None:
        self.pipeline = self.pipeline.changed(outbox={"retention": "1s"})
        time.sleep(1)
        self.run("prune")


@contextmanager
def customer_of(
    imitation: Imitation, server: Stack, new_site: NewSite, folder: Path, *, logical: bool
) -> Iterator[Customer]:
    with imitating(server, imitation, logical=logical):
        site = new_site(server, server.environ["OUTBOX_CDC_PASSWORD"])
        hand_over(site.database, imitation, logical=logical)
        watch = {"roles": [f"{site.definition.pipeline}_watch"], "role_password": WATCHER_PASSWORD}
        admin = {"admin": server.conninfo(site.database.name, user=ADMIN)}
        customer = Customer(Pipeline(site, folder).changed(postgres=admin, watch=watch))
        with customer.pipeline.site.admin() as conn:
            assert providers.read(conn).name == imitation.name
        try:
            yield customer
        finally:
            Pipeline(site, folder).changed(watch=watch).run("destroy", "--yes", "--data")


@EACH
def test_with_the_connector(imitation: Imitation, server: Stack, new_site: NewSite, tmp_path: Path) -> None:
    with customer_of(imitation, server, new_site, tmp_path, logical=True) as customer:
        logged_before = server.log("postgres").stat().st_size
        customer.run("apply")
        hashes = server.log("postgres").read_bytes()[logged_before:].count(b"PASSWORD 'SCRAM-SHA-256$")
        assert hashes == (0 if imitation is NEON else 2)
        customer.pipeline.site.connect(
            customer.pipeline.site.definition.watch.roles[0], WATCHER_PASSWORD
        ).close()

        customer.write()
        until(lambda: customer.delivered() == customer.written)
        advice = WAL_ADVICE.get(imitation.name)
        assert (advice or "") in " ".join(customer.run("status", 4 if advice else 0).out.split())
        can_set_limit = imitation.name.startswith("Amazon")
        customer.run("--disk-size 100GB status", 4 if can_set_limit else 0)
        report = " ".join(customer.run("doctor", 0, 4).out.split())
        assert not re.search(
            "wal_sender_timeout|warning: messages_public|a superuser|reload PostgreSQL", report
        )

        customer.run("connectors stop")
        until(
            lambda: customer.pipeline.sql(
                "SELECT 1 FROM pg_replication_slots WHERE slot_name = {slot} AND NOT active"
            )
        )
        customer.pipeline.sql("SELECT pg_drop_replication_slot({slot})")
        customer.write()
        assert customer.run("--json status", 5).document()["verdict"] == "slot_missing"

        customer.run("recover")
        customer.write()
        until(lambda: customer.delivered() == customer.written)
        customer.prune_everything()
        assert customer.pipeline.sql("SELECT 1 FROM outbox") == []


@EACH
def test_with_the_relay(imitation: Imitation, server: Stack, new_site: NewSite, tmp_path: Path) -> None:
    with customer_of(imitation, server, new_site, tmp_path, logical=False) as customer:
        assert imitation.name in customer.run("plan", 3).out  # where to enable logical decoding
        customer.run("relay --init")
        customer.write()
        with customer.pipeline.start("relay") as relay:
            try:
                until(lambda: not customer.pipeline.sql("SELECT 1 FROM outbox"))
                assert customer.run("--json status").document()["verdict"] in ("healthy", "idle")
                customer.run("audit")

                customer.written.add(lost := "01890a5d-ac96-774b-bcce-b302099a8057")
                with customer.pipeline.site.database.connect() as conn:
                    conn.execute(LOSE_A_RECORD, (lost,))
                customer.run("audit", 5)
                customer.run("recover")
            finally:
                relay.terminate()

        assert customer.delivered() == customer.written
        customer.prune_everything()
        assert customer.pipeline.sql("SELECT 1 FROM outbox_history") == []


# A row that the relay believes it has published.
LOSE_A_RECORD = """INSERT INTO outbox_history
    SELECT (jsonb_populate_record(h, jsonb_build_object('id', %s::text, 'position', nextval(
        pg_get_serial_sequence('outbox', 'position'))))).* FROM outbox_history AS h"""


def test_neon_gets_no_password_without_tls(server: Stack, new_site: NewSite, tmp_path: Path) -> None:
    with customer_of(NEON, server, new_site, tmp_path, logical=True) as customer:
        site = customer.pipeline.site
        admin = server.conninfo(site.database.name, user=ADMIN, sslmode="disable")
        customer.pipeline = customer.pipeline.changed(postgres={"admin": admin})
        assert "add sslmode=verify-full" in customer.run("apply", 1).err
        with pytest.raises(psycopg.OperationalError):
            site.connect(site.definition.postgres.connector.user, server.environ["OUTBOX_CDC_PASSWORD"])
