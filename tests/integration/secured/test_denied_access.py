"""A wrong certificate, a wrong password or a missing right is one line and exit code 6.

A service that is already running names the cause and waits.
`SecuredShop` checks that no output shows a secret.
"""

from __future__ import annotations

import re
import shutil
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from fixtures.secured import MARK, PASSWORD, SecuredShop, await_delivery
from local_stack import certificates
from outbox_connectors.errors import LoginFailed
from outbox_pipeline.watch.sources.kafka import KafkaSource
from support import secured_page as page
from support.waiting import PATIENCE_SECONDS, until

TAIL = f"tail --from-beginning --max 1 --timeout {PATIENCE_SECONDS}"
PROGRESS = re.compile(r"reading shop\..*|comparing the rows with the topics")
MAINTAIN = "inbox maintain billing:app"
CONSUME = "consume billing:app --log-level warning"
DURABLE = "consume billing:durable --log-level warning"

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def faults(secured_shop: SecuredShop, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Make folders of certificates: another authority, the stack's authority expired, an expired client."""
    folder = tmp_path_factory.mktemp("certificates")
    (folder / "authority").mkdir()
    certificates.create_authority(folder / "authority")
    certificates.create_authority(shutil.copytree(secured_shop.instance.tls, folder / "expired"), days=0)
    certificates.issue_client(
        shutil.copytree(secured_shop.instance.tls, folder / "client"), "shop_owner", days=0
    )
    made = time.time()
    until(lambda: time.time() > made + 1, "the end of the second in which they are valid")
    return folder


def refusal(shop: SecuredShop, command: str) -> str:
    """Return the one line of a command that must end with exit code 6."""
    if command in (CONSUME, DURABLE):  # it sets up logging for its whole process
        with shop.started(command) as (process, log):
            code, said = process.wait(PATIENCE_SECONDS), log.read_text()
    else:
        answer = shop.attempt(command)
        code, said = answer.code, answer.err
    lines = [line for line in said.splitlines() if not PROGRESS.fullmatch(line)]
    assert (code, len(lines)) == (6, 1), said
    return lines[0]


@pytest.mark.parametrize(
    ("variable", "value", "advice"),
    [
        ("PGSSLROOTCERT", "{}/authority/ca.crt", "point sslrootcert to the authority"),
        ("PGSSLROOTCERT", "{}/expired/ca.crt", "expiry dates"),
        ("PGSSLCERT", "{}/client/shop_owner.crt", "renew the client certificate"),
        ("PGSSLCERT", "{}/none.crt", "set sslcert and sslkey"),
        ("PGHOST", "localhost", "a host name that is listed in the server's certificate"),
        ("PGPASSWORD", MARK, "check the user and password"),
    ],
)
def test_postgres_tls_and_password_errors_include_advice(
    secured_shop: SecuredShop, faults: Path, variable: str, value: str, advice: str
) -> None:
    shop = replace(secured_shop, role="shop_owner", environ={variable: value.format(faults)})
    for command in ("apply", "inbox init"):
        assert advice in refusal(shop, command)


def test_connecting_without_tls_reports_that_postgres_requires_it(secured_shop: SecuredShop) -> None:
    shop = replace(secured_shop, sections={"postgres": {"admin": "sslmode=disable"}})
    assert "the server requires TLS" in refusal(shop, "plan")


@pytest.mark.parametrize(
    ("command", "role"),
    [
        ("audit", "shop_app"),
        ("send order 1 Placed {}", "shop_watch"),
        ("relay --until-empty", "shop_app"),
        (CONSUME, "shop_app"),
        ("inbox init --table public.other", "shop_watch"),
    ],
)
@pytest.mark.usefixtures("open_billing")
def test_a_missing_postgres_grant_is_reported_in_one_line(
    secured_shop: SecuredShop, command: str, role: str
) -> None:
    assert re.search("permission denied|missing rights", refusal(replace(secured_shop, role=role), command))


@pytest.mark.parametrize("command", [TAIL, "audit", MAINTAIN, "apply"], ids=lambda text: text.split()[0])
@pytest.mark.parametrize(
    ("variable", "value", "advice"),
    [
        ("OUTBOX_TLS", "{folder}/authority", "check ssl.ca.location"),
        ("OUTBOX_TLS", "{folder}/expired", "expired"),
        ("OUTBOX_KAFKA_BOOTSTRAP", "localhost:{kafka}", "host name"),
        ("OUTBOX_KAFKA_PASSWORD", MARK, "check sasl.username, sasl.password"),
    ],
)
def test_kafka_tls_and_password_errors_include_advice(
    secured_shop: SecuredShop,
    faults: Path,
    command: str,
    variable: str,
    value: str,
    advice: str,
    capfd: pytest.CaptureFixture[str],
) -> None:
    instance = secured_shop.instance
    shop = replace(
        secured_shop,
        environ={variable: value.format(folder=faults, **instance.ports)},
        sections={"connect": {"auth": {"ca_file": str(instance.tls / "ca.crt")}}},
    )
    assert advice in refusal(shop, command)
    assert capfd.readouterr().err == "", "librdkafka writes nothing itself"


@pytest.mark.parametrize(
    ("login", "command"),
    [
        ("scram", CONSUME),
        *(("oidc", command) for command in (CONSUME, DURABLE, TAIL, MAINTAIN, "audit", "apply", "recover")),
        ("oidc", "switch --to relay"),
        ("oidc", "replay --since 2026-01-01T00:00:00Z --reason test"),
        ("oauth_cb", "audit"),
        ("oauth_cb", CONSUME),
    ],
)
def test_a_kafka_authentication_error_lists_the_relevant_settings(
    secured_shop: SecuredShop, login: str, command: str
) -> None:
    line = refusal(replace(secured_shop, login=login, environ={"OUTBOX_KAFKA_PASSWORD": MARK}), command)
    assert ("sasl.password" if login == "scram" else "sasl.oauthbearer.* or oauth_cb") in line


@pytest.mark.parametrize("login", ["scram", "oidc"])
def test_status_reports_a_failed_kafka_login(secured_shop: SecuredShop, login: str) -> None:
    shop = replace(secured_shop, login=login, environ={"OUTBOX_KAFKA_PASSWORD": MARK})
    command = "--json status --interval 0.2 --wait 0 --no-history"
    # On a busy machine the refusal may come later than status waits for any server.
    until(lambda: "the login failed" in shop.attempt(command).document()["cause"], "the refusal")


def test_a_wrong_oidc_secret_is_reported_on_every_kafka_check(secured_shop: SecuredShop) -> None:
    """The client reports it only every ten seconds."""
    shop = replace(secured_shop, login="oidc", environ={"OUTBOX_KAFKA_PASSWORD": MARK})
    with closing(KafkaSource(shop.definition("watch").kafka, ["billing"])) as source:
        for _ in range(3):
            with pytest.raises(LoginFailed, match="invalid_client"):
                source.look()


@pytest.mark.parametrize(
    ("variable", "value", "advice"),
    [
        ("OUTBOX_TLS", "{folder}/authority", "check connect.auth.ca_file"),
        ("OUTBOX_TLS", "{folder}/expired", "renew the certificate"),
        (
            "OUTBOX_CONNECT_URL",
            "https://localhost:{connect}",
            "a host name that is in the worker's certificate",
        ),
        ("OUTBOX_CONNECT_PASSWORD", MARK, "denies access (401)"),
    ],
)
def test_kafka_connect_tls_and_password_errors_include_advice(
    secured_shop: SecuredShop, faults: Path, variable: str, value: str, advice: str
) -> None:
    environ = {variable: value.format(folder=faults, **secured_shop.instance.ports)}
    assert advice in refusal(replace(secured_shop, environ=environ), "connectors list")


@pytest.mark.parametrize(
    ("command", "acl"),
    [
        (TAIL, "READ on topic `shop.event.*`"),
        ("audit", "READ on topic `shop.event.*`"),
        ("replay --since 2026-01-01T00:00:00Z --reason test", "WRITE on topic `shop.event.*`"),
        ("switch --to relay", "READ on topic `shop.event.*`"),
        ("apply", "DESCRIBE_CONFIGS on topic `shop.public.outbox_heartbeat`"),
        (MAINTAIN, "DESCRIBE_CONFIGS on topic `shop.event.order`"),
        (CONSUME, "READ on topic `shop.event.order`"),
        (CONSUME, "READ on group `billing`"),
    ],
)
def test_the_error_message_includes_the_missing_kafka_acl(
    secured_shop: SecuredShop, command: str, acl: str
) -> None:
    [missing] = without = page.acls_in(acl)
    line = refusal(replace(secured_shop, without=without), command)
    assert f" {missing.operation} on " in line
    assert f"{missing.resource.lower()} {missing.name.removesuffix('*')}" in line


@pytest.mark.parametrize(
    ("operation", "kafka"),
    [
        ("CREATE", {"aggregates": {"invoice": {}}}),
        ("ALTER", {"defaults": {"partitions": 12}}),
        ("ALTER_CONFIGS", {"defaults": {"config": {"segment.ms": "86400000"}}}),
    ],
    ids=["create", "partitions", "config"],
)
def test_apply_reports_a_missing_acl_for_a_planned_topic_change(
    secured_shop: SecuredShop, operation: str, kafka: dict[str, object]
) -> None:
    without = page.acls_in(f"{operation} on topic `shop.event.*`")
    shop = replace(secured_shop, without=without, sections={"kafka": kafka})
    assert f"grant this user {operation} on it" in refusal(shop, "apply --add-partitions")


def test_reshard_command_dry_run_reports_a_missing_kafka_acl_for_its_new_topics(
    secured_shop: SecuredShop,
) -> None:
    without = page.acls_in("CREATE on topic `shop-2of2.public.outbox_heartbeat`")
    shop = replace(secured_shop, without=without)
    assert "grant this user CREATE on it" in refusal(shop, "reshard 2 --dry-run")


@pytest.mark.parametrize(
    ("acl", "report"),
    [
        ("READ on topic `shop.event.*`", "access to topic shop.event.order.*grant this user READ on it"),
        ("DESCRIBE on group `billing`", "access to group billing.*grant this user DESCRIBE on it"),
        (
            "DESCRIBE on topic `shop.public.outbox_heartbeat`",
            "cannot determine whether topic shop.public.outbox_heartbeat exists",
        ),
    ],
)
def test_status_reports_topics_and_groups_that_it_cannot_access(
    secured_shop: SecuredShop, acl: str, report: str
) -> None:
    shop = replace(secured_shop, without=page.acls_in(acl))
    command = "--json status --interval 0.2 --no-history"
    until(lambda: re.search(report, shop.attempt(command).out, re.S), "Kafka's answer")


def test_a_consumer_waits_when_it_cannot_write_to_the_dead_letter_topic(secured_shop: SecuredShop) -> None:
    secured_shop.send(total=-1)
    shop = replace(secured_shop, without=page.acls_in("WRITE on topic `billing.dead`"))
    with shop.started(CONSUME) as (process, log):
        until(lambda: process.poll() or "did not accept a dead letter" in log.read_text(), "the refusal")
    assert "grant this user WRITE on the topic" in log.read_text()
    assert process.returncode == 0


@pytest.fixture(scope="module")
def relayed_shop(secured_shop: SecuredShop) -> Iterator[SecuredShop]:
    """The shop with the relay as its publisher until the end of the file, so its tests come last."""
    secured_shop.run("switch --to relay")
    # Kafka checks a password only when a client connects, so the clients are made to reconnect often.
    # With less than a second, a producer would close each new connection before it asks for the leaders.
    yield replace(secured_shop, sections={"kafka": {"client": {"connections.max.idle.ms": "2000"}}})
    secured_shop.run("switch --to cdc")
    await_delivery(secured_shop)


@contextmanager
def revoked(shop: SecuredShop, user: str) -> Iterator[None]:
    """Give a user of Kafka another password until the block ends."""
    shop.set_kafka_password(user, "another password")
    try:
        yield
    finally:
        shop.set_kafka_password(user, PASSWORD)


def test_a_running_relay_logs_a_revoked_kafka_password_and_resumes_later(relayed_shop: SecuredShop) -> None:
    """It says why it waits, and continues afterwards."""
    shop, command = relayed_shop, "relay"
    user = shop.definition(command).kafka.client["sasl.username"]

    with shop.started(command) as (process, log):
        shop.send()
        until(lambda: not shop.sql("TABLE outbox"), "the delivery of the first event")
        assert "the rows wait" not in log.read_text()

        def lines_of_the_workers() -> list[str]:
            lines = log.read_text().splitlines()
            return [line for line in lines if "the login failed" in line and "not verified" not in line]

        def is_named() -> bool:
            shop.send()  # a connection that is still open delivers its events, so one may not be enough
            return bool(lines_of_the_workers())

        with revoked(shop, user):
            until(is_named, "the reason", pause_seconds=5)

        until(lambda: not shop.sql("TABLE outbox"), "the delivery of the waiting events")
        until(lambda: "is reachable again" in log.read_text(), "the end of the outage")
        assert process.poll() is None

    [line] = lines_of_the_workers()
    assert "check sasl.username, sasl.password" in line
    assert line.endswith("the rows wait in the outbox")
