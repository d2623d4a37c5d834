"""The product as its users see it: `outboxctl` and programs that import it, at any revision."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import uuid
from collections.abc import Collection, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from typing import Any

import psutil
import requests
from confluent_kafka import Consumer, TopicPartition

from benchmarks.figures import OURS
from benchmarks.servers import ROOT, TIMEOUT_SECONDS, Connection, Servers, value, wait_until

PACKAGES = ("connectors", "consumers", "pipeline")
OUTBOXCTL = "outbox_pipeline"
PARTITIONS = 6


class ProgramFailed(Exception):
    """A program that the benchmark started has failed, or its result is wrong."""


@dataclass(frozen=True, slots=True)
class Code:
    """The product's packages at one revision. They run with the dependencies of this environment."""

    name: str
    folder: Path

    def run(self, servers: Servers, module: str, *words: str) -> str:
        """Run `python -m MODULE WORDS` to its end, and return its output."""
        with self.running(servers, module, *words) as process:
            output, _ = process.communicate(timeout=TIMEOUT_SECONDS)
        return output

    @contextmanager
    def running(
        self, servers: Servers, module: str, *words: str, accepted: Collection[int] = ()
    ) -> Iterator[subprocess.Popen[str]]:
        """Run a module, and kill it and its children at the end.

        Raises ProgramFailed if it has ended with an exit code that is neither 0 nor `accepted`.
        """
        path = [*(self.folder / package for package in PACKAGES), ROOT / "scripts"]
        environ = {**os.environ, **servers.environ, "PYTHONPATH": os.pathsep.join(map(str, path))}
        environ.pop("OUTBOX_PG_ADMIN", None)  # it would name another server
        environ.pop("PYTHONDONTWRITEBYTECODE", None)  # or only a fresh revision would be compiled each time
        with (
            TemporaryFile("w+") as errors,
            subprocess.Popen(
                [sys.executable, "-m", module, *words],
                env=environ,
                text=True,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                process_group=0,
            ) as process,
        ):
            try:
                yield process
            finally:
                failed = process.poll()
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                if failed and failed not in accepted:
                    errors.seek(0)
                    last = "".join(errors.read().strip().splitlines()[-1:])
                    raise ProgramFailed(f"{module} {' '.join(words)} of {self.name} exited {failed}: {last}")


WORKING_TREE = Code(OURS, ROOT)


def git(*words: str) -> str:
    return subprocess.run(
        ["git", *words], cwd=ROOT, check=True, capture_output=True, text=True
    ).stdout.strip()


def extracted(revision: str, folder: Path) -> Code:
    """Extract the packages of a commit into a new folder below `folder`."""
    name = git("rev-parse", "--short", "--verify", "--end-of-options", f"{revision}^{{commit}}")
    git("archive", f"--prefix={name}/", f"--output={folder / name}.tar", name, *PACKAGES)
    subprocess.run(["tar", "-xf", f"{name}.tar"], cwd=folder, check=True)
    return Code(name, folder / name)


def family(process: subprocess.Popen[str]) -> list[int]:
    """Return the ids of a process and its descendants."""
    return [process.pid, *(child.pid for child in psutil.Process(process.pid).children(recursive=True))]


@dataclass(frozen=True, slots=True)
class Pipeline:
    """A definition with a database and a topic of its own."""

    servers: Servers
    code: Code
    name: str
    file: Path
    conn: Connection
    reader: Consumer

    @property
    def topic(self) -> str:
        return f"{self.name}.order"

    def outboxctl(self, *words: str, code: Code | None = None) -> str:
        return (code or self.code).run(self.servers, OUTBOXCTL, "-f", str(self.file), *words)

    @contextmanager
    def relaying(self, *words: str, accepted: Collection[int] = ()) -> Iterator[subprocess.Popen[str]]:
        words = ("-f", str(self.file), "relay", *words)
        with self.code.running(self.servers, OUTBOXCTL, *words, accepted=accepted) as process:
            yield process

    def apply(self) -> list[str]:
        """Provision the pipeline, and return the names of its connectors, which are stopped."""
        self.outboxctl("apply", "--no-wait")
        names = [name for name in self.rest("GET", "") if name.startswith(self.name)]
        with self.capturing(*names):
            return names

    @contextmanager
    def capturing(self, *connectors: str) -> Iterator[None]:
        """Let connectors run, from the moment at which they stream. An idle one would take CPU time."""
        for name in connectors:
            self.rest("PUT", f"/{name}/resume")
        wait_until(lambda: len(self.walsenders()) == len(connectors), f"{connectors[0]} does not stream")
        yield
        for name in connectors:
            self.rest("PUT", f"/{name}/stop")
        wait_until(lambda: not self.walsenders(), f"{connectors[0]} does not stop")

    def rest(self, method: str, path: str, body: object = None) -> Any:
        """Call Connect's REST API below /connectors; repeat while its workers rebalance."""
        url, answers = f"{self.servers.environ['OUTBOX_CONNECT_URL']}/connectors{path}", []

        def answered() -> bool:
            answers.append(requests.request(method, url, json=body, timeout=TIMEOUT_SECONDS))
            return answers[-1].status_code != 409

        wait_until(answered, "Connect rebalances", every=0.2)
        if not answers[-1].ok:
            raise ProgramFailed(f"{method} {url}: {answers[-1].text}")
        return answers[-1].json() if answers[-1].content else None

    def walsenders(self) -> list[int]:
        query = "SELECT active_pid FROM pg_replication_slots WHERE database = current_database() AND active"
        return [pid for (pid,) in self.conn.execute(query)]

    def backends(self) -> list[int]:
        """Return the server's processes that work for the publisher."""
        query = "SELECT pid FROM pg_stat_activity WHERE datname = %s AND application_name <> 'bench'"
        return [pid for (pid,) in self.conn.execute(query, (self.name,))]

    def ends(self) -> list[TopicPartition]:
        """Return the end offsets of the topic."""
        marks = (
            self.reader.get_watermark_offsets(TopicPartition(self.topic, n), 30) for n in range(PARTITIONS)
        )
        return [TopicPartition(self.topic, n, mark[1]) for n, mark in enumerate(marks) if mark]

    def records(self) -> int:
        """Count the records of the topic, including the markers of transactions."""
        return sum(end.offset for end in self.ends())

    def is_empty(self) -> bool:
        return value(self.conn, "SELECT EXISTS (SELECT FROM outbox)") is False


@contextmanager
def defined(servers: Servers, code: Code = WORKING_TREE, shards: int = 1) -> Iterator[Pipeline]:
    """Create a database and a definition with default settings. Its connectors must be stopped at the end."""
    name = f"bench{uuid.uuid4().hex[:8]}"
    with servers.connect("postgres") as conn:
        conn.execute(f"CREATE DATABASE {name}".encode())
    with (
        TemporaryDirectory() as folder,
        servers.connect(name) as conn,
        closing(Consumer({**servers.kafka, "group.id": name, "log_level": 0})) as reader,
    ):
        pipeline = Pipeline(servers, code, name, Path(folder, "outbox.yaml"), conn, reader)
        pipeline.file.write_text(json.dumps(_definition(servers, name, shards)))
        yield pipeline
        if servers.pids("connect"):
            for connector in pipeline.rest("GET", ""):
                if name in connector:
                    pipeline.rest("DELETE", f"/{connector}")
        conn.execute(
            "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE database = %s",
            (name,),
        )
    with servers.connect("postgres") as conn:
        conn.execute(
            f"DROP DATABASE {name} WITH (FORCE)".encode()
        )  # or autovacuum would disturb a later part


def _definition(servers: Servers, name: str, shards: int) -> Mapping[str, object]:
    login = {
        "host": "${PGHOST}",
        "port": "${PGPORT}",
        "database": name,
        "user": name,
        "password": "${env:OUTBOX_CDC_PASSWORD}",
        "role_password": "${OUTBOX_CDC_PASSWORD}",
    }
    stamped = {"message.timestamp.type": "LogAppendTime"}  # tells when a record reached the broker
    return {
        "pipeline": name,
        "postgres": {
            "admin": servers.dsn(name),
            "connector": login,
            **({"shards": shards} if shards > 1 else {}),
        },
        "kafka": {
            "client": {"bootstrap.servers": "${OUTBOX_KAFKA_BOOTSTRAP}"},
            "topic": f"{name}.{{aggregate_type}}",
            "defaults": {"partitions": PARTITIONS, "replication_factor": 1, "config": stamped},
            "aggregates": {"order": {}},
        },
        "connect": {"url": "${OUTBOX_CONNECT_URL}"},
    }
