"""A database whose tables have their former names is refused until it is upgraded, and then loses nothing."""

from __future__ import annotations

import json
import signal

import pytest

from fixtures.relay import NewRelayed
from outbox_connectors.errors import ExitCode
from support.waiting import PATIENCE_SECONDS

AS_IT_WAS = """
ALTER TABLE outbox_publisher RENAME TO outbox_road;
ALTER TABLE outbox_road RENAME COLUMN publisher TO road;
ALTER TABLE outbox_relay RENAME COLUMN stripes TO shards;
ALTER TABLE outbox_relay_batch RENAME COLUMN stripe TO shard
"""


@pytest.mark.slow
@pytest.mark.parametrize(("upgrade", "code"), [("relay --init", ExitCode.OK), ("apply", ExitCode.REFUSED)])
def test_a_published_batch_in_flight_survives_the_upgrade(
    new_relayed: NewRelayed, upgrade: str, code: ExitCode
) -> None:
    relayed = new_relayed(stripes=2)
    relayed.write(300)
    killed = relayed.start_killed_at("after commit")
    killed.communicate(timeout=PATIENCE_SECONDS)
    assert killed.returncode == -signal.SIGKILL
    with relayed.connect() as conn:
        conn.execute(AS_IT_WAS)
        conn.execute(
            "SELECT pg_advisory_lock_shared(hashtext('outbox-relay public.outbox'), 0)"
        )  # as a worker
        assert "stop it" in relayed.outboxctl(*upgrade.split()).stderr

    for command in "relay --until-empty", "prune", "destroy --yes --data":
        refused = relayed.outboxctl(*command.split())
        assert (refused.returncode, "relay --init" in refused.stderr) == (ExitCode.REFUSED, True), refused
    planned = json.loads(relayed.outboxctl("--json", "relay", "--init", "--dry-run").stdout)
    assert [one["kind"] for one in planned["objects"] if one["state"] != "present"] == ["names"]

    done = relayed.outboxctl(*upgrade.split())  # apply then stops, as it always does beside a relay
    assert done.returncode == code, done.stderr
    assert relayed.outboxctl("relay", "--init", "--dry-run").returncode == ExitCode.OK
    relayed.until_empty()
    assert relayed.ledger().clean
