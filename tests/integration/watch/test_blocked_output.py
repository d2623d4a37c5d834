"""The watch keeps sampling while nobody reads its output, and still ends on SIGTERM."""

from __future__ import annotations

import json
import os
import pty
import subprocess
import termios
from pathlib import Path

import httpx
import psycopg
import pytest

from fixtures.provision import NewSite
from fixtures.stack import Stack
from local_stack.ports import is_open
from support.free_port import free_port
from support.harness import PROGRAM
from support.waiting import PATIENCE_SECONDS, until

END_SESSIONS = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = %s"


@pytest.mark.linux
@pytest.mark.parametrize("options", [(), ("--log-format", "json")], ids=["screen", "log"])
def test_a_stopped_terminal_does_not_stop_the_sampling(
    broker: Stack, new_site: NewSite, tmp_path: Path, options: tuple[str, ...]
) -> None:
    site, file, port = new_site(broker), tmp_path / "outbox.yaml", free_port()
    file.write_text(json.dumps(site.document), "utf-8")
    subprocess.run([PROGRAM, "-f", file, "relay", "--init"], check=True, capture_output=True)

    screen, terminal = pty.openpty()
    termios.tcflow(terminal, termios.TCOOFF)  # as Ctrl-S does
    watch_arguments = ("watch", "--no-history", "--interval", "0.5", "--serve", f":{port}", *options)
    command = [PROGRAM, "-f", file, *watch_arguments]

    def verdict() -> str | None:
        return httpx.get(f"http://127.0.0.1:{port}/status.json", trust_env=False).json()["verdict"]

    with subprocess.Popen(
        command, stdout=terminal, stderr=terminal, env=os.environ | {"TERM": "xterm"}
    ) as watch:
        try:
            until(lambda: is_open(port) and verdict() == "slot_missing")
            with psycopg.connect(broker.conninfo(), autocommit=True) as conn:
                conn.execute(f'ALTER DATABASE "{site.database.name}" ALLOW_CONNECTIONS false')
                conn.execute(END_SESSIONS, (site.database.name,))
                until(lambda: verdict() == "postgres_unreachable")
                conn.execute(f'ALTER DATABASE "{site.database.name}" ALLOW_CONNECTIONS true')

            watch.terminate()
            assert watch.wait(PATIENCE_SECONDS) == 0
        finally:
            watch.kill()
            os.close(screen)
            os.close(terminal)
