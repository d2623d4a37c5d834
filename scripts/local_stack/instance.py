"""One named stack and its state, which is kept in a file between commands."""

from __future__ import annotations

import contextlib
import fcntl
import json
import secrets
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from string import Template

from local_stack import tuning
from local_stack.cluster import BROKERS, WORKERS
from local_stack.errors import StackError
from local_stack.layout import Layout, checked_name
from local_stack.processes import create, replace
from local_stack.releases import USUAL_DEBEZIUM, USUAL_KAFKA

DEFAULT_NAME = "local"
DEFAULT_MAJOR = 18
PASSWORDS = ("postgres", "cdc", "app")
SECURED_PASSWORDS = ("kafka", "worker", "rest", "keystore")


@dataclass(slots=True)
class Instance:
    """A stack and its state: ports, versions of the servers, extra settings, services of the last `up`."""

    layout: Layout
    name: str
    ports: dict[str, int] = field(default_factory=dict)
    major: int = DEFAULT_MAJOR
    settings: dict[str, str] = field(default_factory=dict)
    wanted: list[str] = field(default_factory=list)
    postgres_base: Path | None = None
    secured: bool = False
    exactly_once: bool = False
    brokers: int = 1
    workers: int = 1
    kafka: str = USUAL_KAFKA
    debezium: str = USUAL_DEBEZIUM

    @property
    def folder(self) -> Path:
        return self.layout.folder(self.name)

    @property
    def exists(self) -> bool:
        return self._state.exists()

    @property
    def _state(self) -> Path:
        return self.folder / "state.json"

    @property
    def secrets_file(self) -> Path:
        """All passwords of the stack, readable by this user only."""
        return self.folder / "secrets.properties"

    @property
    def connector_secrets_file(self) -> Path:
        """The only file that a connector's configuration may refer to; it holds the connector's password."""
        return self.folder / "connector.properties"

    @property
    def tls(self) -> Path:
        """The folder with the certificates and keys of a secured stack."""
        return self.folder / "tls"

    @property
    def exactly_once_support(self) -> str:
        """The workers' exactly.once.source.support."""
        return "enabled" if self.exactly_once else "disabled"

    @property
    def absent_nodes(self) -> tuple[str, ...]:
        """The brokers and workers that only a larger stack has."""
        return (*BROKERS[self.brokers :], *WORKERS[self.workers :])

    def log(self, service: str) -> Path:
        return self.folder / "logs" / f"{service}.log"

    def pid_file(self, service: str) -> Path:
        return self.folder / "run" / f"{service}.json"

    def config(self, file: str) -> Path:
        return self.folder / "config" / file

    def data(self, service: str) -> Path:
        """Return the data directory of a service. PostgreSQL's may be outside the clone."""
        base = self.folder
        if service == "postgres" and self.postgres_base is not None:
            base = self.postgres_base / self.name
        return base / "data" / service

    def make_folders(self) -> None:
        for part in ("logs", "run", "config", "data"):
            (self.folder / part).mkdir(parents=True, exist_ok=True)

    def save(self) -> None:
        content = {
            "ports": self.ports,
            "postgres": self.major,
            "kafka": self.kafka,
            "debezium": self.debezium,
            "settings": self.settings,
            "wanted": self.wanted,
            "secured": self.secured,
            "exactly_once": self.exactly_once,
            "brokers": self.brokers,
            "workers": self.workers,
            "postgres_base": None if self.postgres_base is None else str(self.postgres_base),
        }
        replace(self._state, json.dumps(content, indent=2) + "\n")

    def render(self, template: str, target: str, **names: object) -> Path:
        """Fill a template of connectors/runtime into the stack's own configuration folder.

        For a secured stack, NAME-secured.SUFFIX is appended to the template NAME.SUFFIX. For a stack of
        tests, NAME-tests.SUFFIX is appended if it exists, and on request NAME-retention.SUFFIX and
        NAME-defaults.SUFFIX.
        """
        variants = {".": True, "-secured.": self.secured, "-tests.": tuning.is_for_tests()}
        variants["-retention."] = tuning.has_quick_retention()
        variants["-defaults."] = tuning.has_connect_defaults()
        parts = [self.layout.runtime / template.replace(".", end) for end, used in variants.items() if used]
        text = Template("\n".join(part.read_text() for part in parts if part.exists()))
        path = self.config(target)
        ports = {f"{name}_port": port for name, port in self.ports.items()}
        replace(path, text.substitute(ports, **names), mode=0o600)
        return path

    def passwords(self) -> dict[str, str]:
        """Return the passwords of this stack, generated once: superuser, connector, applications.

        Commands that hold no lock (`env`, `status`) may call this at the same time as `up`; all get the same.
        """
        if not self.secrets_file.exists():
            names = (*PASSWORDS, *SECURED_PASSWORDS) if self.secured else PASSWORDS
            lines = [f"{name}={secrets.token_hex(16)}" for name in names]
            create(self.secrets_file, "\n".join(lines) + "\n", mode=0o600)
        pairs = (line.partition("=") for line in self.secrets_file.read_text().splitlines())
        return {name: value for name, _, value in pairs}

    @contextlib.contextmanager
    def locked(self, waiting: Callable[[], None] | None = None) -> Iterator[None]:
        """Hold the lock that allows only one command at a time to change the stack.

        The lock is released when the process that holds it ends.
        """
        with file_lock(self.layout.stacks / f".{self.name}.lock", waiting):
            yield


@contextlib.contextmanager
def file_lock(path: Path, waiting: Callable[[], None] | None = None) -> Iterator[None]:
    """Hold an exclusive lock on a file; call `waiting` first if another process holds it."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if waiting is not None:
                waiting()
            fcntl.flock(file, fcntl.LOCK_EX)
        yield


def load(layout: Layout, name: str, *, damaged: bool = False) -> Instance:
    """Return the stack called `name` with its saved state; the state of a new one is empty.

    Raises StackError when the state cannot be read, unless `damaged` is set (to stop and delete it).
    """
    instance = Instance(layout, checked_name(name))
    if not instance.exists:
        return instance
    state = instance.folder / "state.json"
    try:
        content = json.loads(state.read_text())
    except FileNotFoundError:  # a `reset` in another process has just deleted it
        return instance
    except ValueError as error:
        if damaged:
            return instance
        raise _unreadable(state, error) from error
    try:
        instance.ports = content["ports"]
        instance.major = content["postgres"]
        instance.kafka = content.get("kafka", USUAL_KAFKA)
        instance.debezium = content.get("debezium", USUAL_DEBEZIUM)
        instance.settings = content["settings"]
        instance.wanted = content["wanted"]
        instance.secured = content.get("secured", False)
        instance.exactly_once = content.get("exactly_once", False)
        instance.brokers, instance.workers = content.get("brokers", 1), content.get("workers", 1)
        base = content["postgres_base"]
    except (KeyError, TypeError) as error:
        if damaged:
            return instance
        raise _unreadable(state, error) from error
    instance.postgres_base = None if base is None else Path(base)
    return instance


def _unreadable(state: Path, error: Exception) -> StackError:
    remedy = f"start over: scripts/stack --name {state.parent.name} reset"
    return StackError(f"{state} cannot be read ({error})", remedy)
