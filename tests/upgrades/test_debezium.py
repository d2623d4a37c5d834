"""An upgrade of Debezium under a live pipeline, by the commands of its guide. Consumers keep running."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from fixtures.provision import NewSite
from fixtures.stack import Stack, run, running_stack
from support import pages
from support.harness import Pipeline
from upgrades.deployment import Deployment

pytestmark = [pytest.mark.postgres, pytest.mark.kafka, pytest.mark.connect]

STACK = "test-upgrade-debezium"
BEFORE, AFTER = pages.code("how-to/change/upgrade-debezium", "sh")


@pytest.fixture
def old_stack() -> Iterator[Stack]:
    run(STACK, "reset")
    run(STACK, "up", "--debezium", "3.7")
    yield running_stack(STACK)
    run(STACK, "reset")


def test_upgrading_debezium_from_3_7_to_3_8_loses_no_events(
    old_stack: Stack, new_site: NewSite, tmp_path: Path
) -> None:
    shop = Deployment.of(Pipeline(new_site(old_stack, old_stack.environ["OUTBOX_CDC_PASSWORD"]), tmp_path))
    shop.set_up(relay=False)
    with shop.consuming():
        shop.write(500)
        shop.shell(BEFORE)
        shop.write(200, transient=True)  # these events exist nowhere but in the slot

        assert "Debezium 3.8" in run(STACK, "up", "--debezium", "3.8")
        shop.shell(AFTER)
        shop.check_health()
        shop.write(500)
        shop.check_ledger()
    shop.shell("outboxctl destroy --yes --data")
