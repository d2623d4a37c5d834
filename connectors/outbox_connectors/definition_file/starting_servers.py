"""Write a Compose project with the servers of a new pipeline (`outboxctl init --compose`)."""

from __future__ import annotations

import os
import re
import secrets
from collections.abc import Mapping
from importlib.resources import files
from pathlib import Path
from typing import Final

from outbox_connectors.definition_file import starting_file
from outbox_connectors.errors import UsageError

COMPOSE_FILE: Final = "compose.yaml"
PRIVATE_FOLDER: Final = ".outbox"

# Not the servers' usual ports, which a developer's own servers may have taken.
_POSTGRES_PORT: Final = 17432
_KAFKA_PORT: Final = 17092
_CONNECT_PORT: Final = 17083

ADDRESSES: Final = starting_file.Addresses(
    admin=f"host=127.0.0.1 port={_POSTGRES_PORT} user=postgres passfile={PRIVATE_FOLDER}/pgpass",
    connector_host="postgres",
    kafka=f"127.0.0.1:{_KAFKA_PORT}",
    connect=f"http://127.0.0.1:{_CONNECT_PORT}",
)

# Compose would read our file instead of one with any of these names.
_OTHER_COMPOSE_FILES: Final = ("compose.yml", "docker-compose.yaml", "docker-compose.yml")


def new_files(pipeline: str, database: str) -> dict[str, str]:
    """Return the content of each file by its relative path, with new passwords.

    `pipeline` must be a valid name. Raises UsageError if `database` would need escaping in one of the files.
    """
    if not re.fullmatch(r"[A-Za-z0-9_][A-Za-z0-9_-]*", database):
        raise UsageError(
            f"--compose cannot create a database named {database!r}",
            remedy="use letters, digits, underscores and hyphens",
        )
    superuser_password = secrets.token_hex(24)
    connector_password = secrets.token_hex(24)
    variables = {
        "PGHOST": "127.0.0.1",
        "PGPORT": _POSTGRES_PORT,
        "PGDATABASE": database,
        "PGUSER": "postgres",
        "PGPASSWORD": superuser_password,
        "OUTBOX_KAFKA_BOOTSTRAP": ADDRESSES.kafka,
        "OUTBOX_CONNECT_URL": ADDRESSES.connect,
        "OUTBOX_CDC_HOST": ADDRESSES.connector_host,
    }
    private = {
        ".gitignore": "*\n",
        "env": "".join(f"export {name}={value}\n" for name, value in variables.items()),
        "pgpass": f"127.0.0.1:{_POSTGRES_PORT}:*:postgres:{superuser_password}\n",
        "postgres.env": f"POSTGRES_PASSWORD={superuser_password}\n",
        "connector.env": f"OUTBOX_CDC_PASSWORD={connector_password}\n",
    }
    return {
        COMPOSE_FILE: _compose_text(pipeline, database),
        **{f"{PRIVATE_FOLDER}/{name}": content for name, content in private.items()},
    }


def _compose_text(pipeline: str, database: str) -> str:
    values = {
        "pipeline": pipeline,
        "database": database,
        "postgres_port": _POSTGRES_PORT,
        "kafka_port": _KAFKA_PORT,
        "connect_port": _CONNECT_PORT,
        "volume_suffix": secrets.token_hex(4),
    }
    template = files(__package__).joinpath("starting_servers.yaml").read_text("utf-8")
    return re.sub(r"<(\w+)>", lambda placeholder: str(values[placeholder[1]]), template)


def refuse_existing(folder: Path) -> None:
    """Raise UsageError if `folder` has a Compose file, or the passwords of an earlier one."""
    for name in (COMPOSE_FILE, *_OTHER_COMPOSE_FILES, PRIVATE_FOLDER):
        if os.path.lexists(folder / name):
            raise UsageError(
                "exists already", where=str(folder / name), remedy="run init --compose in an empty folder"
            )


def write(folder: Path, contents: Mapping[str, str]) -> None:
    """Create the files of `new_files`. Only this user can read the passwords. Raises UsageError."""
    private = folder / PRIVATE_FOLDER
    try:
        private.mkdir(mode=0o700)
        for name, content in contents.items():
            starting_file.write(folder / name, content)
        for path in private.iterdir():
            path.chmod(0o600)  # libpq ignores a password file that others may read
    except OSError as error:
        raise UsageError(f"cannot be written: {error.strerror}", where=str(private)) from error
