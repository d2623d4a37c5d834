"""A pipeline on a Patroni cluster, through switchovers and a crash. Only `make soak` runs this file.

What `doctor` predicts is compared with what the next switchover does.
"""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import psycopg
import pytest

from fixtures.pipeline_under_watch import Scene, applied
from fixtures.stack import Stack
from support import pages
from support.patroni_cluster import PatroniCluster, patroni_cluster
from support.waiting import until

pytestmark = pytest.mark.timeout(2400)


def predicted_losses(scene: Scene) -> list[str]:
    report = json.loads(scene.outboxctl("--json", "doctor").stdout)
    return [finding["cause"] for finding in report["findings"] if finding["code"] == "failover_loses_slot"]


def guides_command(scene: Scene, setting: str) -> str:
    """Return the command of the guide that changes `setting`, with the names of this pipeline."""
    blocks = pages.blocks(pages.read("how-to/change/fail-over"))
    (command,) = [
        line for block in blocks if block.language == "sh" for line in block.commands() if setting in line
    ]
    return command.replace("shop_outbox", scene.definition.postgres.slot).replace(
        "=shop", f"={scene.database}"
    )


def await_copy(scene: Scene, cluster: PatroniCluster) -> None:
    """Remove the standby's own slot as the guide says, and wait until PostgreSQL has copied the primary's."""
    port = str(cluster.postgres_port(cluster.await_standby()))
    with psycopg.connect(scene.stack.conninfo(scene.database, port=port), autocommit=True) as standby:
        standby.execute(pages.code("how-to/change/fail-over", "sql")[0].encode())

    def is_copied() -> bool:
        answer = scene.outboxctl("--json", "failover-check", "--standby", f"port={port}")
        return "slot_not_synchronized" not in [
            finding["code"] for finding in json.loads(answer.stdout)["findings"]
        ]

    until(is_copied, "the slot's copy", pause_seconds=5)


def delivers_everything(scene: Scene) -> None:
    scene.write()
    scene.await_rows_on_kafka()
    scene.forget()
    scene.begin_test()
    with scene.load(events=False):
        scene.expect("healthy")


@pytest.mark.parametrize(("major", "setting"), [(16, "slots.shop_outbox"), (18, "sync_replication_slots")])
def test_doctor_predicts_whether_the_slot_survives_a_patroni_failover(
    stack: Stack, tmp_path: Path, major: int, setting: str
) -> None:
    with patroni_cluster(major, stack.environ["PGPASSWORD"]) as cluster:
        behind_patroni = replace(stack, environ={**stack.environ, "PGPORT": str(cluster.port)})
        with applied(behind_patroni, tmp_path) as scene:
            assert len(predicted_losses(scene)) == 1
            with scene.load():
                cluster.switch_over()
                until(lambda: scene.look().key.startswith("slot_"), "a verdict about the slot")
            scene.succeed("recover")
            delivers_everything(scene)

            cluster.shell(guides_command(scene, setting))
            for failover in (cluster.switch_over, cluster.crash_primary):
                with scene.load():
                    if major >= 17:
                        await_copy(scene, cluster)
                    until(lambda: not predicted_losses(scene), "doctor's consent", pause_seconds=2)
                    failover()
                delivers_everything(scene)
            scene.succeed("audit")
