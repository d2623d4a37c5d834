"""Write the definition file of a new pipeline (`outboxctl init`)."""

from __future__ import annotations

import json
import re
from dataclasses import asdict, dataclass
from importlib.resources import files
from pathlib import Path

from outbox_connectors.definition_file import loading
from outbox_connectors.definition_file.key_reference import SCHEMA_FILE, schema_text
from outbox_connectors.errors import DefinitionError, UsageError
from outbox_connectors.record import MAX_AGGREGATE_TYPE, MAX_TOPIC

MAX_TOPIC_AROUND_TYPE = MAX_TOPIC - MAX_AGGREGATE_TYPE  # for the rest of a topic's name
_PLAIN = re.compile(r"[A-Za-z_][A-Za-z0-9_.-]*")

# Words that YAML 1.1 reads as a boolean or as null.
_NO_TEXT = frozenset({"on", "off", "yes", "no", "y", "n", "true", "false", "null"})


@dataclass(frozen=True, slots=True)
class Addresses:
    """The default server addresses in a new definition file. Environment variables override them."""

    admin: str = ""  # a libpq connection string
    connector_host: str = "localhost"  # PostgreSQL's, as Kafka Connect sees it
    kafka: str = "localhost:9092"
    connect: str = "http://localhost:8083"


def text(pipeline: str, *, database: str, addresses: Addresses, destination: str = "kafka") -> str:
    """Return the commented YAML of a new definition file for `pipeline`, using default settings.

    The topic names in the file start with the pipeline's name. A long name is shortened there, to fit Kafka's
    length limit. Raises UsageError if `pipeline` or `database` is not a valid name.
    """
    template = files(__package__).joinpath(f"starting_file_{destination}.yaml").read_text("utf-8")
    _check_names(pipeline, database)
    for name, address in asdict(addresses).items():
        template = template.replace(f"<{name}>", address)
    template = template.replace("pipeline: <pipeline>", f"pipeline: {scalar(pipeline)}")
    template = template.replace("<topic_scope>", pipeline[: MAX_TOPIC_AROUND_TYPE - len(".event.")])
    return template.replace("<pipeline>", pipeline).replace("<database>", scalar(database))


def scalar(name: str) -> str:
    """Quote a name if YAML would not read it as text."""
    plain = _PLAIN.fullmatch(name) and name.lower() not in _NO_TEXT
    return name if plain else json.dumps(name, ensure_ascii=False)


def _check_names(pipeline: str, database: str) -> None:
    """Raise UsageError if the pipeline or database name is invalid.

    The error has no file or line number, because the user has no file yet.
    """
    connector = {"database": database, "host": "localhost", "user": f"{pipeline}_cdc", "password": "${env:X}"}
    minimal = {
        "pipeline": pipeline,
        "postgres": {"connector": connector},
        "kafka": {"client": {"bootstrap.servers": "localhost"}},
    }
    try:
        loading.loads(json.dumps(minimal), source="", environ={})
    except DefinitionError as error:
        raise UsageError(error.problem, remedy=error.remedy) from None


def write_schema(folder: Path) -> Path | None:
    """Write `outbox.schema.json` to `folder` and return its path, or None if the file already exists.

    Raises UsageError if the file cannot be written.
    """
    path = folder / SCHEMA_FILE
    if path.exists():
        return None
    write(path, schema_text())
    return path


def write(path: Path, content: str) -> None:
    """Create the file. Never overwrites: raises UsageError if it exists or cannot be written."""
    try:
        with path.open("x", encoding="utf-8") as file:
            file.write(content)
    except FileExistsError:
        raise UsageError(
            "the file already exists",
            where=str(path),
            remedy="choose another file name with -f, or remove the file",
        ) from None
    except OSError as error:
        raise UsageError(f"cannot be written: {error.strerror}", where=str(path)) from error
