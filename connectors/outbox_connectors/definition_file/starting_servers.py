"""Write a Compose project with the servers of a new pipeline (`outboxctl init --compose`)."""

from __future__ import annotations

import os
import re
import secrets
from collections.abc import Mapping
from importlib.resources import files
from pathlib import Path
from typing import Any, Final

import yaml

from outbox_connectors.definition_file import starting_file
from outbox_connectors.errors import UsageError
from outbox_connectors.shared.text import shell

COMPOSE_FILE: Final = "compose.yaml"
PRIVATE_FOLDER: Final = ".outbox"

# The servers' default ports are avoided, because a developer's own servers may be using them.
USUAL_PORTS: Final = {"postgres": 17432, "kafka": 17092, "connect": 17083}
_CONNECTOR_HOST: Final = "postgres"

# Compose would read our file instead of one with any of these names.
_OTHER_COMPOSE_FILES: Final = ("compose.yml", "docker-compose.yaml", "docker-compose.yml")


def addresses(ports: Mapping[str, int]) -> starting_file.Addresses:
    """Return the addresses for the definition. `ports` has the same keys as USUAL_PORTS."""
    return starting_file.Addresses(
        admin=f"host=127.0.0.1 port={ports['postgres']} user=postgres passfile={PRIVATE_FOLDER}/pgpass",
        connector_host=_CONNECTOR_HOST,
        kafka=f"127.0.0.1:{ports['kafka']}",
        connect=f"http://127.0.0.1:{ports['connect']}",
    )


def new_files(pipeline: str, database: str, ports: Mapping[str, int]) -> dict[str, str]:
    """Generate new passwords, and return a mapping from relative paths to file contents.

    `pipeline` must be a valid name. Raises UsageError if `database` would need escaping in one of the files.
    """
    if not re.fullmatch(r"[A-Za-z0-9_][A-Za-z0-9_-]*", database):
        raise UsageError(
            f"--compose cannot create a database named {database!r}",
            remedy="use letters, digits, underscores and hyphens",
        )
    return {COMPOSE_FILE: _compose_text(pipeline, database, ports), **_private_files(database, ports)}


def find_missing_files(folder: Path) -> dict[str, str] | None:
    """Return the git-ignored files that a fresh checkout lacks, in the same form as `new_files`.

    The database name and the ports are read from the Compose file, which may have been edited. The result is
    empty if the private folder exists, and None if `folder` has no Compose file that `init` wrote.
    """
    if (project := read_project(folder)) is None:
        return None
    return {} if os.path.lexists(folder / PRIVATE_FOLDER) else _private_files(*project)


def read_project(folder: Path) -> tuple[str, dict[str, int]] | None:
    """Return the database name and the ports of a Compose file that `init` wrote, or None without one."""
    try:
        services = yaml.safe_load((folder / COMPOSE_FILE).read_bytes())["services"]
        if f"{PRIVATE_FOLDER}/postgres.env" not in str(services["postgres"]["env_file"]):
            return None
        ports = {name: _published_port(services.get(name, {})) or port for name, port in USUAL_PORTS.items()}
        return str(services["postgres"]["environment"]["POSTGRES_DB"]), ports
    except (OSError, yaml.YAMLError, LookupError, TypeError):
        return None


def _published_port(service: Mapping[str, Any]) -> int | None:
    """Return a service's first published port, if it is written as a number."""
    if "ports" not in service:
        return None
    mapping = re.search(r"(\d+):\d+$", str(service["ports"][0]))
    return int(mapping[1]) if mapping else None


def _private_files(database: str, ports: Mapping[str, int]) -> dict[str, str]:
    superuser_password = secrets.token_hex(24)
    connector_password = secrets.token_hex(24)
    variables = {
        "PGHOST": "127.0.0.1",
        "PGPORT": ports["postgres"],
        "PGDATABASE": shell.command("{}", database),
        "PGUSER": "postgres",
        "PGPASSWORD": superuser_password,
        "OUTBOX_KAFKA_BOOTSTRAP": f"127.0.0.1:{ports['kafka']}",
        "OUTBOX_CONNECT_URL": f"http://127.0.0.1:{ports['connect']}",
        "OUTBOX_CDC_HOST": _CONNECTOR_HOST,
    }
    private = {
        ".gitignore": "*\n",
        "env": "".join(f"export {name}={value}\n" for name, value in variables.items()),
        "pgpass": f"127.0.0.1:{ports['postgres']}:*:postgres:{superuser_password}\n",
        "postgres.env": f"POSTGRES_PASSWORD={superuser_password}\n",
        "connector.env": f"OUTBOX_CDC_PASSWORD={connector_password}\n",
    }
    return {f"{PRIVATE_FOLDER}/{name}": content for name, content in private.items()}


def _compose_text(pipeline: str, database: str, ports: Mapping[str, int]) -> str:
    values = {
        "pipeline": pipeline,
        "database": database,
        **{f"{service}_port": port for service, port in ports.items()},
        "volume_suffix": secrets.token_hex(4),
    }
    template = files(__package__).joinpath("starting_servers.yaml").read_text("utf-8")
    return re.sub(r"<(\w+)>", lambda placeholder: str(values[placeholder[1]]), template)


def refuse_existing(folder: Path) -> None:
    """Raise UsageError if `folder` has a Compose file, or the password folder from an earlier run."""
    for name in (COMPOSE_FILE, *_OTHER_COMPOSE_FILES, PRIVATE_FOLDER):
        if os.path.lexists(folder / name):
            raise UsageError(
                "already exists", where=str(folder / name), remedy="run init --compose in an empty folder"
            )


def write(folder: Path, contents: Mapping[str, str]) -> None:
    """Write the files in `contents`, or raise UsageError. Only the owner can read the password files."""
    private = folder / PRIVATE_FOLDER
    try:
        private.mkdir(mode=0o700)
        for name, content in contents.items():
            starting_file.write(folder / name, content)
        for path in private.iterdir():
            path.chmod(0o600)  # libpq ignores a password file that others may read
    except OSError as error:
        raise UsageError(f"cannot be written: {error.strerror}", where=str(private)) from error
