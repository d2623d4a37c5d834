"""Copies of a pipeline's database: from a template, and physical ones on a server of their own."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import psycopg
from psycopg import sql
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from fixtures.stack import Database, Stack, _drop, _instance
from local_stack.accounts import server_account
from support.free_port import free_port
from support.harness import Pipeline, Site, overlaid
from support.waiting import PATIENCE_SECONDS, until


def at(pipeline: Pipeline, database: str, port: int | None = None, *, connector: bool = True) -> Pipeline:
    """Return the pipeline with another database in `postgres.admin`, and with `connector` there too."""
    original = pipeline.site.database
    port = port or int(original.server.environ["PGPORT"])
    conninfo = make_conninfo(original.conninfo, dbname=database, port=port)
    login = {"database": database, "port": port} if connector else {}
    document = overlaid(pipeline.site.document, {"postgres": {"admin": conninfo, "connector": login}})
    return Pipeline(Site(Database(database, conninfo, original.server), document), pipeline.folder)


@contextmanager
def from_template(pipeline: Pipeline, name: str) -> Iterator[None]:
    """Copy the database within its server, which gives it a new identity as a restored dump has."""
    source = pipeline.site.database
    end_sessions = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = %s"
    with psycopg.connect(make_conninfo(source.conninfo, dbname="postgres"), autocommit=True) as conn:
        conn.execute(end_sessions, (source.name,))
        conn.execute(
            sql.SQL("CREATE DATABASE {} TEMPLATE {}").format(*map(sql.Identifier, (name, source.name)))
        )
    try:
        yield
    finally:
        port = str(conninfo_to_dict(source.conninfo)["port"])
        _drop(Stack(source.server.name, {**source.server.environ, "PGPORT": port}), name)


@dataclass(slots=True)
class CopiedServer:
    """A server that was started from a base backup. It has its source's identity, and no slots."""

    port: int
    conninfo: str
    launch: Callable[[], subprocess.Popen[Any]]
    process: subprocess.Popen[Any]

    def restart(self) -> None:
        self.stop()
        self.process = self.launch()
        until(lambda: _answers(self.conninfo), "the copy restarts")

    def stop(self) -> None:
        self.process.send_signal(2)  # SIGINT is the fast shutdown
        self.process.wait(PATIENCE_SECONDS)


@contextmanager
def physical_copy(source: Database, *, follows: str = "") -> Iterator[CopiedServer]:
    """Take a base backup of a running server (PostgreSQL 15 or later), and start it on a port of its own.

    With the connection string `follows`, the copy is an asynchronous standby.
    """
    stack: Stack = source.server
    instance, account = _instance(stack.name), server_account()
    data = instance.data("postgres")
    with tempfile.TemporaryDirectory(dir=data.parent) as folder, source.connect() as conn:
        copy, port = Path(folder), free_port()
        conn.execute("SELECT pg_backup_start('copy', fast => true)")
        left_out = shutil.ignore_patterns("postmaster.pid", "pg_wal", "pg_replslot")
        with suppress(shutil.Error):  # files come and go meanwhile, which the WAL makes up for
            shutil.copytree(data, copy, ignore=left_out, dirs_exist_ok=True)
        [(label,)] = conn.execute("SELECT labelfile FROM pg_backup_stop(false)")
        (copy / "backup_label").write_text(label)
        for name in ("pg_wal", "pg_replslot"):
            (copy / name).mkdir()
        first = label.partition("(file ")[2].partition(")")[0]
        [(last,)] = conn.execute("SELECT pg_walfile_name(pg_current_wal_lsn())")
        for segment in (data / "pg_wal").iterdir():
            if len(segment.name) == len(first) and first <= segment.name <= last:
                shutil.copy(segment, copy / "pg_wal")
        if follows:
            (copy / "standby.signal").touch()
        if account is not None:
            for path in [copy, *copy.rglob("*")]:
                shutil.chown(path, account.uid, account.gid)
        copy.chmod(0o700)
        assert instance.postgres_base is not None
        major = str(conn.info.server_version // 10000)
        conn.close()
        launch = partial(
            subprocess.Popen,
            [
                Path(instance.postgres_base, "lib", "postgres", major, "bin", "postgres"),
                "-D",
                copy,
                f"-p{port}",
                f"--primary_conninfo={follows}",
            ],
            cwd="/",
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            user=account.uid if account else None,
            group=account.gid if account else None,
            extra_groups=[] if account else None,
        )
        server = CopiedServer(port, make_conninfo(source.conninfo, port=port), launch, launch())
        try:
            until(lambda: _answers(server.conninfo), "the copy starts")
            yield server
        finally:
            server.stop()


def _answers(conninfo: str) -> bool:
    try:
        psycopg.connect(conninfo).close()
    except psycopg.OperationalError:
        return False
    return True
