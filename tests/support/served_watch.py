"""`outboxctl watch --serve` on a folder of definitions, as a process of its own."""

from __future__ import annotations

import json
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

from local_stack.ports import is_open
from support.free_port import free_port
from support.harness import PROGRAM
from support.waiting import PATIENCE_SECONDS, until


@dataclass(frozen=True, slots=True)
class ServedWatch:
    process: subprocess.Popen[bytes]
    port: int
    log: Path

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    def get(self, path: str) -> str:
        with urllib.request.urlopen(self.url + path, timeout=PATIENCE_SECONDS) as reply:
            return str(reply.read().decode())

    def verdicts(self) -> dict[str, str]:
        return {one["pipeline"]: one["verdict"] for one in json.loads(self.get("/status.json"))["pipelines"]}

    def metric(self, name: str) -> dict[str, float]:
        """Return the values of a metric by pipeline."""
        families = list(text_string_to_metric_families(self.get("/metrics")))
        assert len({family.name for family in families}) == len(families)
        samples = (one for family in families for one in family.samples if one.name == name)
        return {one.labels["pipeline"]: one.value for one in samples}

    def stop(self) -> int:
        self.process.terminate()
        return self.process.wait(PATIENCE_SECONDS)


@contextmanager
def served_watch(folder: Path, *options: str, of: tuple[str, ...] = ()) -> Iterator[ServedWatch]:
    """Run the watch while the block runs, on the folder or on what the global options `of` select."""
    port, log = free_port(), folder / "watch.log"
    command = [
        str(PROGRAM),
        *(of or ("-f", str(folder))),
        "watch",
        "--no-history",
        "--serve",
        f":{port}",
        *options,
    ]
    with log.open("wb") as file, subprocess.Popen(command, stdout=file, stderr=file) as process:
        try:
            until(lambda: is_open(port) or process.poll() is not None, "the watch listens")
            assert process.poll() is None, log.read_text()
            yield ServedWatch(process, port, log)
        finally:
            process.kill()
