"""Two PostgreSQL servers under Patroni, with etcd, and one port that leads to the primary as HAProxy would.

micromamba installs the programs once, from conda-forge; pip adds Patroni.
"""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import socket
import socketserver
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import requests
import yaml

from local_stack.accounts import change_owner, server_account
from local_stack.layout import Layout
from local_stack.processes import Launch, Process, kill_tree, launch
from support.environment import for_downloads
from support.free_port import free_port
from support.waiting import until

POSTGRES = {16: "16.14", 18: "18.6"}
PATRONI = "4.1.5"
HOST = "127.0.0.1"
NODES = (0, 1)


def programs(major: int) -> Path:
    """Return the folder with the programs of PostgreSQL, etcd and Patroni."""
    prefix = Layout().postgres_base(server_account()) / "lib" / "patroni" / str(major)
    if not (prefix / "bin" / "patroni").exists():
        assert shutil.which("micromamba"), "install micromamba: it downloads PostgreSQL and etcd"
        options = ["--yes", "--quiet", "--override-channels", "--channel=conda-forge", f"--prefix={prefix}"]
        packages = [f"postgresql={POSTGRES[major]}", "etcd", "python=3.12", "pip"]
        subprocess.run(["micromamba", "create", *options, *packages], env=for_downloads(), check=True)
        pip = [f"{prefix}/bin/python", "-m", "pip", "install", "--quiet"]
        subprocess.run([*pip, f"patroni[etcd3,psycopg3]=={PATRONI}"], env=for_downloads(), check=True)
    return prefix / "bin"


@dataclass(slots=True)
class PatroniCluster:
    """A cluster in `folder`. Clients connect to `port`; the next six are those of its members."""

    programs: Path
    folder: Path
    password: str
    port: int = field(default_factory=lambda: free_port(7))
    processes: dict[str, Process] = field(default_factory=dict)

    def postgres_port(self, node: int) -> int:
        return self.port + 1 + node

    def _api(self, node: int) -> str:
        return f"{HOST}:{self.port + 3 + node}"

    @property
    def _etcd(self) -> str:
        return f"{HOST}:{self.port + 5}"

    @property
    def _environ(self) -> dict[str, str]:
        return {"PATH": f"{self.programs}:{os.defpath}", "HOME": str(self.folder), "LC_ALL": "C.UTF-8"}

    def _has_role(self, role: str) -> int | None:
        for node in NODES:
            with suppress(requests.RequestException):
                if requests.get(f"http://{self._api(node)}/{role}", timeout=5).ok:
                    return node
        return None

    def leader(self) -> int | None:
        """Return the node to which HAProxy would connect: it has the leader's lock, but may be read-only."""
        return self._has_role("primary")

    def primary(self) -> int | None:
        """Return the leader, once its promotion is complete."""
        node = self.leader()
        if node is None:
            return None
        with suppress(requests.RequestException):
            if requests.get(f"http://{self._api(node)}/patroni", timeout=5).json().get("role") == "primary":
                return node
        return None

    def await_standby(self) -> int:
        """Wait until there is a primary and a synchronous standby; return the standby."""
        until(lambda: None not in (self.primary(), self._has_role("synchronous")), "a synchronous standby")
        return 1 if self.primary() == 0 else 0

    def shell(self, command: str) -> None:
        """Run a command line in which patronictl knows this cluster."""
        environ = self._environ | {"PATRONICTL_CONFIG_FILE": str(self.folder / "node0.yaml")}
        done = subprocess.run(shlex.split(command), env=environ, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr

    def switch_over(self) -> None:
        standby = self.await_standby()

        def is_promoted() -> bool:
            # Patroni declines while it restarts the standby to copy a slot, and patronictl still exits 0.
            if self.leader() == 1 - standby:
                self.shell(f"patronictl switchover --force --candidate node{standby}")
            return self.primary() == standby

        until(is_promoted, "the promotion", pause_seconds=2)
        self.await_standby()

    def crash_primary(self) -> None:
        """Kill the primary with its Patroni, and start both again after the promotion."""
        standby = self.await_standby()
        self._kill_node(1 - standby)
        until(lambda: self.primary() == standby, "the promotion")
        self.start_node(1 - standby)
        self.await_standby()

    def start_etcd(self) -> None:
        url, peers = f"http://{self._etcd}", f"http://{HOST}:{self.port + 6}"
        addresses = (f"--listen-client-urls={url}", f"--advertise-client-urls={url}")
        self._start("etcd", "etcd", "--data-dir=etcd", *addresses, f"--listen-peer-urls={peers}")

    def start_node(self, node: int) -> None:
        file = self.folder / f"node{node}.yaml"
        file.write_text(yaml.safe_dump(self._configuration(node)))
        self._start(f"node{node}", "patroni", str(file))

    def kill_all(self) -> None:
        for node in NODES:
            self._kill_node(node)
        kill_tree(self.processes.pop("etcd"))

    def _kill_node(self, node: int) -> None:
        if process := self.processes.pop(f"node{node}", None):
            kill_tree(process)
        with suppress(FileNotFoundError, ProcessLookupError):  # the server is no child of Patroni
            postmaster = (self.folder / f"data{node}" / "postmaster.pid").read_text().split()[0]
            os.kill(int(postmaster), signal.SIGQUIT)

    def _start(self, name: str, program: str, *arguments: str) -> None:
        plan = Launch(
            argv=[str(self.programs / program), *arguments],
            environ=self._environ,
            cwd=self.folder,
            log=self.folder / f"{name}.log",
            account=server_account(),
        )
        self.processes[name] = launch(plan, self.folder / f"{name}.json")

    def _configuration(self, node: int) -> dict[str, object]:
        address = f"{HOST}:{self.postgres_port(node)}"
        parameters = {"wal_level": "logical", "max_slot_wal_keep_size": "10GB", "fsync": "off"}
        return {
            "scope": "shop",
            "name": f"node{node}",
            "restapi": {"listen": self._api(node), "connect_address": self._api(node)},
            "etcd3": {"host": self._etcd},
            "bootstrap": {
                "dcs": {
                    "loop_wait": 2,
                    "synchronous_mode": True,
                    "postgresql": {"use_pg_rewind": True, "parameters": parameters},
                },
                "initdb": [{"encoding": "UTF8"}, "data-checksums"],
            },
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "data_dir": str(self.folder / f"data{node}"),
                "pgpass": str(self.folder / f"pgpass{node}"),
                "basebackup": {"checkpoint": "fast"},
                "parameters": {"unix_socket_directories": ""},
                "pg_hba": [f"host all,replication all {HOST}/32 scram-sha-256"],
                "authentication": {
                    "superuser": {"username": "postgres", "password": self.password},
                    "replication": {"username": "replicator", "password": self.password},
                },
            },
        }


def _copy(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        while data := source.recv(65_536):
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


@contextmanager
def _forwarding(cluster: PatroniCluster) -> Iterator[None]:
    class ToPrimary(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            if (node := cluster.leader()) is None:
                return
            with suppress(OSError), socket.create_connection((HOST, cluster.postgres_port(node))) as server:
                threading.Thread(target=_copy, args=(self.request, server), daemon=True).start()
                _copy(server, self.request)

    with socketserver.ThreadingTCPServer((HOST, cluster.port), ToPrimary) as listener:
        listener.daemon_threads = True
        threading.Thread(target=listener.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            listener.shutdown()


@contextmanager
def patroni_cluster(major: int, password: str) -> Iterator[PatroniCluster]:
    """Run a new cluster for the length of a block. Its logs stay beside the programs until the next run."""
    folder = programs(major).parent / "cluster"
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(mode=0o700)
    change_owner(folder, server_account())
    cluster = PatroniCluster(programs(major), folder, password)
    with ExitStack() as running:
        cluster.start_etcd()
        running.callback(cluster.kill_all)
        for node in NODES:
            cluster.start_node(node)
        cluster.await_standby()
        running.enter_context(_forwarding(cluster))
        yield cluster
