"""`plan`, `status` and `watch` on a folder: pipelines that work, do not exist, hang, or cannot be read."""

from __future__ import annotations

import json
import re
import socket
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from fixtures.stack import Database
from local_stack.processes import raise_file_limit
from outbox_connectors.errors import ExitCode
from support.harness import Answer, Pipeline, overlaid, run_outboxctl
from support.served_watch import served_watch
from support.waiting import until


def define(folder: Path, like: Pipeline, name: str, **sections: Mapping[str, Any]) -> None:
    document = overlaid(
        like.site.document, {"pipeline": name, "watch": {"heartbeat_interval": "1s"}, **sections}
    )
    (folder / f"{name}.yaml").write_text(json.dumps(document))


@pytest.mark.slow
def test_plan_and_status_on_a_folder_report_a_separate_result_for_each_pipeline(
    own_pipeline: Pipeline, tmp_path: Path
) -> None:
    folder, good = tmp_path / "pipelines", own_pipeline.site.definition.pipeline

    def run(*arguments: str) -> Answer:
        return run_outboxctl(["-f", str(folder), *arguments], own_pipeline.secrets())

    folder.mkdir()
    define(folder, own_pipeline, good)
    assert own_pipeline.run("apply", "--no-wait").code == ExitCode.OK
    assert run("plan").code == ExitCode.OK
    define(folder, own_pipeline, "unapplied")
    planned = run("plan", "--json")
    assert planned.code == ExitCode.DIFFERENT
    assert [one["pipeline"] for one in planned.document()["pipelines"] if one["differences"]] == ["unapplied"]

    (folder / "<broken>.yaml").write_text("{")
    define(folder, own_pipeline, "unusable", connect={"auth": {"ca_file": str(tmp_path / "absent.pem")}})
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"host=127.0.0.1 port={silent.getsockname()[1]}"
        define(folder, own_pipeline, "hanging", postgres={"admin": address})
        with served_watch(folder, "--interval", "1") as watch:
            wanted = {good: "healthy", "unapplied": "slot_missing", "hanging": "postgres_unreachable"}
            until(lambda: watch.verdicts() == wanted, "every verdict", pause_seconds=0.5)
            until(
                lambda: watch.metric("outbox_watch_heartbeats_total")[good], "a heartbeat", pause_seconds=0.5
            )
            samples = watch.metric("outbox_watch_samples_total")
            assert samples[good] > samples["hanging"]
            index = watch.get("/")
            assert "&lt;broken&gt;.yaml" in index
            assert "unusable.yaml" in index
            assert set(re.findall(r'href="pipelines/(\w+)/"', index)) == set(wanted)
            assert "slot_missing" in watch.get("/pipelines/unapplied/")
            assert (watch.get("/healthz"), watch.get("/readyz")) == ("sampling\n", "ready\n")
            status = run("status", "--no-history", "--interval", "0.2")
            assert watch.stop() == ExitCode.USAGE
    assert re.search(r"^unapplied: \S+ critical slot_missing", watch.log.read_text(), re.M)

    _, *rows, summary = status.out.splitlines()
    assert {row.split()[0] for row in rows} == set(wanted)
    severities = [row.split()[1] for row in rows]
    assert severities == sorted(severities, key=["critical", "warning", "ok"].index)
    assert summary.startswith("5 pipelines: ")
    assert (status.code, len(status.err.splitlines())) == (ExitCode.USAGE, 2)


def test_connecting_to_postgres_works_in_a_process_with_over_1024_open_files(database: Database) -> None:
    # In a process of its own: here, the clients of earlier tests may close a low descriptor at any time.
    program = (
        "import os, sys\n"
        "from outbox_connectors.definition import Secret\n"
        "from outbox_pipeline.servers import postgres\n"
        "files = [os.open(os.devnull, os.O_RDONLY) for _ in range(1024)]\n"
        "with postgres.connect(Secret(sys.stdin.read()), application_name='test') as conn:\n"
        "    print(conn.fileno())\n"
    )
    raise_file_limit()
    descriptor = subprocess.check_output([sys.executable, "-c", program], input=database.conninfo, text=True)
    assert int(descriptor) >= 1024
