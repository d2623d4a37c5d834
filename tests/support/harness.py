"""The harness for a pipeline: its definition, `outboxctl`, its database and its long-running processes."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, redirect_stderr, redirect_stdout, suppress
from dataclasses import dataclass
from io import StringIO
from pathlib import Path
from typing import Any, LiteralString

import psycopg
import yaml
from psycopg import sql
from psycopg.conninfo import make_conninfo
from psycopg.rows import TupleRow

from fixtures.stack import Database
from outbox_connectors.definition import Definition
from outbox_connectors.definition_file.loading import load, loads
from outbox_connectors.findings import NextStep
from outbox_connectors.shared.service.signals import Interruption
from outbox_connectors.shared.text.shell import Command
from outbox_pipeline import cli
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.servers import postgres
from support.run_length import LONG
from support.waiting import PATIENCE_SECONDS

PROGRAM = Path(sys.executable).with_name("outboxctl")
PASSWORD = "wörd with $ and 'quote'"


@dataclass(frozen=True, slots=True)
class Site:
    """A database to provision, as the superuser unless the definition says otherwise."""

    database: Database
    document: Mapping[str, Any]  # the definition file

    @property
    def definition(self) -> Definition:
        return loads(json.dumps(self.document), source="outbox.yaml", environ={})

    @property
    def writer(self) -> str:
        return self.definition.outbox.writers[0]

    @contextmanager
    def admin(self) -> Iterator[psycopg.Connection[TupleRow]]:
        """Connect as `outboxctl` does."""
        with postgres.connect(
            self.definition.postgres.admin, application_name="test", dbname=self.database.name
        ) as conn:
            yield conn

    def connect(self, user: str, password: str = PASSWORD) -> psycopg.Connection[TupleRow]:
        """Log in as somebody; the caller closes it."""
        conninfo = make_conninfo(self.database.conninfo, user=user, password=password)
        return psycopg.connect(conninfo, autocommit=True)


@dataclass(frozen=True, slots=True)
class Answer:
    code: int
    out: str
    err: str

    @property
    def text(self) -> str:
        return self.out + self.err

    def document(self) -> dict[str, Any]:
        found: dict[str, Any] = json.loads(self.out)
        return found


def next_step_of(finding: Mapping[str, Any]) -> NextStep:
    """Read the next step of a finding or a status from its JSON."""
    step = finding["next_step"]
    return NextStep(step["advice"], tuple(Command((line,)) for line in step["commands"]))


def run_outboxctl(arguments: list[str], secrets: tuple[str, ...]) -> Answer:
    """Run `outboxctl` in this process; it must print neither a traceback nor a secret."""
    out, err = StringIO(), StringIO()
    with redirect_stdout(out), redirect_stderr(err):
        code = cli.run(arguments, Interruption())
    said = out.getvalue() + err.getvalue()
    assert "Traceback" not in said
    for secret in secrets:
        assert secret not in said
    return Answer(code, out.getvalue(), err.getvalue())


class Pipeline:
    """A site with its definition file, and `outboxctl` for it.

    Each command gets a new file, and so knows nothing of earlier ones, unless `file` is set.
    """

    def __init__(self, site: Site, folder: Path) -> None:
        self.site, self.folder = site, folder
        self.database, self.stack = site.database, site.database.server
        self.file: Path | None = None
        self.variables: dict[str, str] = {}  # for its processes, on top of those of the tests
        self.services: dict[subprocess.Popen[bytes], str] = {}

    # -- the definition

    @property
    def definition(self) -> Definition:
        return self.site.definition if self.file is None else load(self.file, self.environ())

    def changed(self, **sections: Mapping[str, Any]) -> Pipeline:
        """The same pipeline with other sections in its file."""
        document = overlaid(self.site.document, sections)
        return Pipeline(Site(self.site.database, document), self.folder)

    def keep_file(self, name: str) -> None:
        """Write the definition to a file that all further commands use."""
        self.file = self.folder / name
        self.file.write_text(json.dumps(self.site.document), "utf-8")

    def edit(self, **sections: Mapping[str, Any]) -> None:
        """Change the file that is kept."""
        self.file.write_text(yaml.safe_dump(overlaid(yaml.safe_load(self.file.read_text()), sections)))

    def options(self) -> list[str]:
        """Return the options of `outboxctl` that select the pipeline."""
        if self.file is not None:
            return ["-f", str(self.file)]
        file = self.folder / f"outbox-{len(list(self.folder.iterdir()))}.yaml"
        file.write_text(json.dumps(self.site.document), "utf-8")
        return ["-f", str(file)]

    def environ(self) -> dict[str, str]:
        return {**os.environ, **self.variables}

    def secrets(self) -> tuple[str, ...]:
        return self.stack.environ["PGPASSWORD"], self.stack.environ["OUTBOX_CDC_PASSWORD"]

    # -- commands

    def run(self, *arguments: str) -> Answer:
        """Run `outboxctl` in this process: a third of a second of imports less than `start`."""
        return run_outboxctl([*self.options(), *arguments], self.secrets())

    def succeed(self, *arguments: str) -> Answer:
        answer = self.run(*arguments)
        assert answer.code == 0, answer.err + answer.out
        return answer

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        """Start `outboxctl` as a process of its own; the caller waits for it."""
        return subprocess.Popen(
            [PROGRAM, *self.options(), *arguments],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env={**self.environ(), "NO_COLOR": "1"},
        )

    def shell(
        self, command: str, seconds: float | None = PATIENCE_SECONDS
    ) -> subprocess.CompletedProcess[str]:
        """Run a command as an operator would paste it."""
        return subprocess.run(
            ["bash", "-c", command],
            cwd=self.folder,
            env=self.environ(),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
            timeout=seconds,
        )

    def plan(self) -> dict[str, str]:
        """How every object stands that is not as defined."""
        objects = self.run("--json", "plan").document()["objects"]
        return {f"{o['kind']} {o['name']}": o["state"] for o in objects if o["state"] != "present"}

    # -- long-running processes

    def serve(self, service: str, *arguments: str) -> None:
        """Start a long-running command of `outboxctl`, such as "relay"."""
        self.spawn(service, [str(PROGRAM), *self.options(), service, *arguments])

    def spawn(self, service: str, command: list[str]) -> None:
        """Start any program as a service. Its output goes to a log in the folder."""
        with (self.folder / f"{self.database.name}-{service.split()[0]}.log").open("ab") as log:
            process = subprocess.Popen(
                command,
                cwd=self.folder,
                env=self.environ(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.services[process] = service

    def process_of(self, service: str) -> subprocess.Popen[bytes]:
        (process,) = (process for process, name in self.services.items() if name == service)
        return process

    def stop(self, service: str) -> int:
        """Ask a service to end, and return its exit code."""
        process = self.process_of(service)
        process.terminate()
        code = process.wait(PATIENCE_SECONDS)
        del self.services[process]
        return code

    def kill(self, *services: str) -> None:
        """Kill the services of these names, or else all, with their workers."""
        for process, service in list(self.services.items()):
            if service in services or not services:
                if process.poll() is None:
                    with suppress(ProcessLookupError):
                        os.killpg(process.pid, signal.SIGKILL)
                process.wait()
                del self.services[process]

    # -- the servers

    def client(self) -> ConnectClient:
        return ConnectClient(self.definition.connect)

    def sql(self, text: LiteralString) -> list[Any]:
        """Run a statement in which {publication} and {slot} are filled in."""
        name = self.definition.postgres
        return self.execute(
            sql.SQL(text).format(publication=sql.Identifier(name.publication), slot=sql.Literal(name.slot))
        )

    def execute(self, statement: str | sql.Composed, *values: object) -> list[Any]:
        """Run a statement as the superuser, and return its rows."""
        with self.database.connect() as conn:
            cursor = conn.execute(
                statement.encode() if isinstance(statement, str) else statement, values or None
            )
            return cursor.fetchall() if cursor.description is not None else []


def overlaid(document: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Lay changes over a document, mapping by mapping."""
    nested = {
        key: overlaid(document.get(key, {}), value) if isinstance(value, Mapping) else value
        for key, value in changes.items()
    }
    return {**document, **nested}


def site_document(name: str, database: Database, password: str) -> dict[str, Any]:
    """Return the definition file of a pipeline in this database."""
    environ = database.server.environ
    return {
        "pipeline": name,
        "postgres": {
            "admin": database.conninfo,
            "connector": {
                "host": environ["PGHOST"],
                "port": int(environ["PGPORT"]),
                "database": database.name,
                "user": f"{name}_cdc",
                "password": "${env:OUTBOX_CDC_PASSWORD}",
                "role_password": password,
            },
        },
        "outbox": {"writers": [f"{name}_app"]},
        "kafka": {
            "client": {"bootstrap.servers": environ["OUTBOX_KAFKA_BOOTSTRAP"]},
            "topic": f"{name}.{{aggregate_type}}",
            "defaults": {"partitions": 2},
            "aggregates": {"order": {}},
        },
        # With the profile's 10 ms, each idle connector uses a tenth of a core.
        "connect": {
            "url": environ["OUTBOX_CONNECT_URL"],
            "config": {} if LONG else {"poll.interval.ms": 50},
        },
    }
