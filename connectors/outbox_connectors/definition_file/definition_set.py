"""Read the definitions of several pipelines. A file that cannot be used does not affect the others."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from outbox_connectors.definition import Definition
from outbox_connectors.definition_file import loading
from outbox_connectors.errors import DefinitionError, OutboxError

SUFFIXES: Final = (".yaml", ".yml")


@dataclass(frozen=True, slots=True)
class DefinitionSet:
    """The usable definitions, and the error for each rejected file or folder, keyed by path."""

    definitions: tuple[Definition, ...]
    rejected: Mapping[str, OutboxError]


def load_all(paths: Iterable[Path], environ: Mapping[str, str]) -> DefinitionSet:
    """Load the definitions from files and folders, collecting errors instead of raising them.

    Paths are read in the given order, and the YAML files in a folder are sorted by name. If two files use the
    same pipeline, slot or connector name, the later file is rejected. A file that is given twice is read
    once.
    """
    files: dict[str, Path] = {}
    rejected: dict[str, DefinitionError] = {}
    for path in paths:
        try:
            for file in _files_in(path) if os.path.isdir(path) else [path]:
                files.setdefault(os.path.abspath(file), file)
        except DefinitionError as error:
            rejected[str(path)] = error
    definitions = []
    owners: dict[tuple[str, str], str] = {}
    for file in files.values():
        try:
            definition = loading.load(file, environ)
            _claim_names(definition, owners)
            definitions.append(definition)
        except DefinitionError as error:
            rejected[str(file)] = error
    return DefinitionSet(tuple(definitions), rejected)


def _files_in(folder: Path) -> list[Path]:
    """List the YAML files directly in a folder, without hidden ones such as an editor's lock files."""
    try:
        found = [one for one in folder.iterdir() if one.suffix in SUFFIXES and not one.name.startswith(".")]
    except OSError as error:
        raise DefinitionError(f"cannot be read: {error.strerror}", where=str(folder)) from None
    if not found:
        remedy = "name a definition file, or the folder that holds them"
        raise DefinitionError("has no *.yaml or *.yml file", where=str(folder), remedy=remedy)
    return sorted(found)


def _claim_names(definition: Definition, owners: dict[tuple[str, str], str]) -> None:
    names = list(_unique_names(definition))
    for name, server in names:
        if owner := owners.get((name, server)):
            remedy = "remove one of the two files, or choose another name in the one that was never applied"
            raise DefinitionError(
                f"{name} is also defined in {owner}", where=definition.source, remedy=remedy
            )
    owners.update(dict.fromkeys(names, definition.source))


def _unique_names(definition: Definition) -> Iterator[tuple[str, str]]:
    """Yield the names that no other definition may use, as (name, server) pairs.

    A slot name must be unique on its PostgreSQL server, and a connector name on its Connect cluster. The
    pipeline name must be unique everywhere, so its server is an empty string.
    """
    yield f"pipeline {definition.pipeline}", ""
    if (login := definition.postgres.login) is None:
        return
    for one in (definition, *definition.shards):
        yield f"slot {one.postgres.slot}", f"{login.host.lower()}:{login.port}"
        yield f"connector {one.connect.connector}", definition.connect.url.rstrip("/")
