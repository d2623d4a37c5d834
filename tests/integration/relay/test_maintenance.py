"""A team that runs only the relay learns of a lost event, and its history table does not grow forever."""

from __future__ import annotations

import re
import shlex
import subprocess
from pathlib import Path

import psutil
import pytest
import requests
from psycopg.conninfo import make_conninfo

from fixtures.relay import NewRelayed, Relayed
from outbox_connectors.errors import ExitCode
from support import pages
from support.harness import PASSWORD, Pipeline
from support.relay_incidents import history, lose_one
from support.waiting import PATIENCE_SECONDS, until

pytestmark = pytest.mark.slow

TO_PUBLISH = """
GRANT SELECT, DELETE ON outbox TO {role};
GRANT SELECT, INSERT ON outbox_relay, outbox_history TO {role};
GRANT ALL ON outbox_relay_batch, outbox_publisher, outbox_dead_letter TO {role}
"""


@pytest.mark.core
def test_the_commands_in_the_relay_guide_deliver_an_event_without_warnings(untouched: Pipeline) -> None:
    pipeline = untouched.changed(kafka={"defaults": {"config": {"retention.ms": 1209600000}}})  # as from init
    for line in pages.blocks(pages.read("how-to/deploy/relay"))[0].commands():
        done = pipeline.run(*shlex.split(line, comments=True)[1:])
        assert (done.code, "warning" in done.err) == (ExitCode.OK, False), done.err
    assert "delivered 1 " in done.out


def test_only_one_of_two_relays_verifies_delivery_and_prunes_the_history(
    new_relayed: NewRelayed, tmp_path: Path
) -> None:
    relayed = new_relayed(2, outbox={"retention": "1s"})
    lost = lose_one(relayed)
    relayed.write(20)
    logs = [tmp_path / "first.log", tmp_path / "second.log"]
    relays = [relayed.start("--listen", "127.0.0.1:0", log=log) for log in logs]

    [log] = until(lambda: [log for log in logs if "1 event is missing" in log.read_text()], "the warning")
    assert lost in log.read_text()
    until(lambda: history(relayed) == [lost] and not relayed.left(), "the pruning")
    [url] = re.findall(r"serving (\S+)health", log.read_text())
    metric = r"outbox_relay_events_missing{.*} 1\.0"
    until(
        lambda: re.search(metric, requests.get(f"{url}metrics", timeout=PATIENCE_SECONDS).text), "the metric"
    )

    comparing = relays[logs.index(log)]
    logs.remove(log)
    assert "missing" not in logs[0].read_text()
    children = psutil.Process(comparing.pid).children()
    comparing.kill()
    until(lambda: "1 event is missing" in logs[0].read_text(), "the other relay's warning")
    assert not any(child.is_running() and child.status() != psutil.STATUS_ZOMBIE for child in children)

    assert relayed.run("recover").code == ExitCode.OK
    until(lambda: "verified again" in logs[0].read_text(), "the end of the warning")
    assert relayed.ledger().missing == 0


def test_a_relay_role_without_prune_privileges_is_shown_the_missing_grant(relayed: Relayed) -> None:
    site, owner = relayed.site, Pipeline(relayed.site, relayed.path.parent)
    login = make_conninfo(site.database.conninfo, user=site.writer, password=PASSWORD)
    limited = owner.changed(postgres={"admin": login})
    lost = lose_one(relayed)
    relayed.write(5)
    relayed.carry()
    with relayed.connect() as conn:
        conn.execute(TO_PUBLISH.format(role=site.writer).encode())
        conn.execute("UPDATE outbox_history SET relayed_at = now() - interval '8 days'")

    relayed.write(1)
    done = limited.run("relay", "--until-empty")
    assert (done.code, relayed.left(), len(history(relayed))) == (ExitCode.OK, 0, 7), done.err
    assert "GRANT DELETE ON" in done.err

    findings = relayed.run("--json", "doctor").document()["findings"]
    [step] = [finding["next_step"] for finding in findings if finding["code"] == "relay_lacks_privileges"]
    environ = {"PATH": "/usr/bin:/bin", **site.database.server.environ}
    subprocess.run(["bash", "-c", *step["commands"]], env=environ, check=True)

    done = limited.run("relay", "--until-empty")
    assert (done.code, lost in done.err, "GRANT" in done.err) == (ExitCode.CRITICAL, True, False), done.err
    assert set(history(relayed)) == {lost, list(relayed.written)[-1]}
