"""connect.exactly_once on a Kafka with ACLs: the missing one is named before and after the task fails."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient

from fixtures import secured
from fixtures.stack import run
from local_stack import acls, credentials, kafka
from local_stack.instance import load
from local_stack.layout import Layout
from support.waiting import until

pytestmark = [pytest.mark.postgres, pytest.mark.kafka, pytest.mark.connect]
STACK = "test-secured-exactly-once"


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[secured.SecuredShop]:
    """The pipeline of docs/how-to/deploy/secure.md, with a connector whose name no ACL knows."""
    try:
        run(STACK, "up", "--secured", "--exactly-once")
        instance = load(Layout(), STACK)
        secured.add_property(instance.config(credentials.REST_USERS), "operator", secured.PASSWORD)
        run(STACK, "kill", "connect")
        run(STACK, "start", "connect")
        sections = {"connect": {"exactly_once": True, "connector": "renamed"}}
        made = secured.SecuredShop(
            instance, tmp_path, AdminClient(kafka.admin_settings(instance)), sections=sections
        )
        secured.create_roles(made)
        yield made
    finally:
        run(STACK, "reset")


def test_plan_and_status_report_the_missing_acl_for_exactly_once_delivery(shop: secured.SecuredShop) -> None:
    login = {
        "OUTBOX_KAFKA_USER": credentials.ADMIN,
        "OUTBOX_KAFKA_PASSWORD": shop.instance.passwords()["kafka"],
    }
    planned = replace(shop, environ=login).attempt("plan")
    assert "WRITE on transactional id outbox-connect-renamed-0" in planned.out + planned.err
    blind = shop.attempt("plan")
    assert "was not checked" in blind.out + blind.err
    shop.attempt("apply --no-wait")

    def failed() -> list[str]:
        status = shop.attempt("--json status --no-history").document()
        print(status["verdict"], status["cause"])
        return status["next_step"]["commands"] if status["verdict"] == "task_failed" else []

    grant, restart = until(failed, "the task fails")
    assert grant.endswith(
        '--transactional-id "${CONNECT_GROUP:?set it to group.id of the workers}"-renamed-0'
    )
    acls.grant(
        shop.admin, credentials.WORKER, {acls.Acl("WRITE", "TRANSACTIONAL_ID", "outbox-connect-renamed-0")}
    )
    assert restart.endswith("connectors restart --failed")
    shop.run("connectors restart --failed")
    shop.run("apply")
