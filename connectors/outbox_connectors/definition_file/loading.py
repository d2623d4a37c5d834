"""Read a definition file into a `Definition`, or raise a one-line error that says what to change."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import yaml

from outbox_connectors.definition import Definition
from outbox_connectors.definition_file import connect_login, loading, preserved_properties, sections
from outbox_connectors.definition_file.nodes import Items, Kind, Members, Node, Scalar
from outbox_connectors.errors import DefinitionError, OutboxError
from outbox_connectors.shared.text.masking import PROVIDER_REFERENCE
from outbox_connectors.shared.text.shell import outboxctl

DEFAULT_FILE = "outbox.yaml"
FILE_VARIABLE = "OUTBOX_FILE"
MAX_FILE_BYTES: Final = 1_000_000

_KINDS: Final = {
    "tag:yaml.org,2002:str": Kind.TEXT,
    "tag:yaml.org,2002:int": Kind.NUMBER,
    "tag:yaml.org,2002:float": Kind.NUMBER,
    "tag:yaml.org,2002:bool": Kind.FLAG,
    "tag:yaml.org,2002:null": Kind.NOTHING,
    "tag:yaml.org,2002:timestamp": Kind.TEXT,
    "tag:yaml.org,2002:value": Kind.TEXT,
}
_COLLECTIONS: Final = ("tag:yaml.org,2002:map", "tag:yaml.org,2002:seq")
_MERGE: Final = "tag:yaml.org,2002:merge"


def load(path: Path, environ: Mapping[str, str]) -> Definition:
    """Read the definition file at `path`, with `${NAME}` taken from `environ`.

    Raises DefinitionError if the file is unreadable or invalid.
    """
    where = str(path)
    try:
        with path.open("rb") as file:
            content = file.read(MAX_FILE_BYTES + 1)
    except FileNotFoundError:
        remedy = f"run {outboxctl('init PIPELINE')}, or specify another file with -f FILE or $OUTBOX_FILE"
        raise DefinitionError("no such file", where=where, remedy=remedy) from None
    except IsADirectoryError:
        raise DefinitionError("is a directory", where=where, remedy="specify a file in it") from None
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else None
        raise DefinitionError(f"cannot be read: {reason or 'not a path'}", where=where) from None

    if len(content) > MAX_FILE_BYTES:
        problem = f"is larger than {MAX_FILE_BYTES:,} bytes"
        raise DefinitionError(problem, where=where, remedy="this is not a definition file")

    try:
        text = content.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise DefinitionError(
            "is not UTF-8 text", where=f"{where}:{line}", remedy="save it as UTF-8"
        ) from None

    definition = loads(text, source=where, environ=environ)
    postgres = sections.with_passfile_in(path.parent, definition.postgres, text)
    # `selected_by` holds the options with which a suggested command finds this file again.
    by_default = where == DEFAULT_FILE and FILE_VARIABLE not in environ
    return replace(definition, postgres=postgres, selected_by=() if by_default else ("-f", where))


def loads(text: str, *, source: str, environ: Mapping[str, str]) -> Definition:
    """Parse a definition from `text`, or raise DefinitionError with `source` as the file name."""
    try:
        root = yaml.compose(text, Loader=yaml.SafeLoader)
    except yaml.MarkedYAMLError as error:
        raise _syntax_error(error, source) from None
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        raise DefinitionError(
            "has a character that YAML does not allow", where=f"{source}:{line}", remedy="remove it"
        ) from None
    except (ValueError, OverflowError):  # PyYAML converts escapes and version numbers without a check
        raise DefinitionError("broken YAML: an escape or a number is out of range", where=source) from None
    except RecursionError:
        raise DefinitionError("is nested too deeply", where=source) from None

    if root is None:
        raise DefinitionError("is empty", where=source, remedy=f"remove it and run {outboxctl('init NAME')}")

    try:
        tree = _Tree(source, environ).node(root)
    except RecursionError:
        raise DefinitionError("is nested too deeply", where=source) from None
    if not isinstance(tree, Members):
        raise DefinitionError("must be a mapping", where=tree.where, remedy="begin with `pipeline: name`")

    definition = preserved_properties.with_values(sections.definition_of(tree, source))
    if not definition.connect.url:
        return definition
    return replace(definition, connect=connect_login.choose(None, definition.connect, environ))


def _syntax_error(error: yaml.MarkedYAMLError, source: str) -> DefinitionError:
    """Build the error for broken YAML, with PyYAML's message reworded for the common mistakes."""
    mark = error.problem_mark or error.context_mark
    where = f"{source}:{mark.line + 1}" if mark else source
    problem = error.problem or "does not parse"
    remedy = "check indentation, colons and quotes"

    if "\\t" in problem:
        problem = "a tab where YAML expects spaces"
        remedy = "indent with spaces"
    elif "but got '{'" in problem:
        problem = "an unquoted { inside a {...} mapping or [...] list"
        remedy = "put quotes around any ${...} variable there"
    elif "cannot start any token" in problem:
        remedy = "put the value in quotes"
    elif any(word in problem for word in ("alias", "anchor", "tag")):
        # PyYAML quotes the word here, and an unquoted password may begin with one of these.
        problem = "a value begins with *, & or !"
        remedy = "put it in quotes"
    elif isinstance(error, yaml.composer.ComposerError):
        problem = "a second document begins here"
        remedy = "one pipeline per file"
    return DefinitionError(f"broken YAML: {problem}", where=where, remedy=remedy)


class _Tree:
    """A converter from PyYAML nodes to `Node` objects. A node shared by aliases is converted only once."""

    def __init__(self, source: str, environ: Mapping[str, str]) -> None:
        self._source = source
        self._environ = environ
        self._done: dict[int, Node] = {}  # by the id() of the PyYAML node
        self._open: set[int] = set()  # the ids of the nodes that are being converted

    def _where(self, node: yaml.Node) -> str:
        return f"{self._source}:{node.start_mark.line + 1}"

    def node(self, node: yaml.Node) -> Node:
        """Convert a PyYAML node and its children, expanding the variables in values.

        Raises DefinitionError for invalid input, such as a tag, a duplicate key or an unset variable.
        """
        if id(node) in self._done:
            return self._done[id(node)]
        if id(node) in self._open:
            raise DefinitionError("a YAML alias refers to a value that contains it", where=self._where(node))

        self._open.add(id(node))
        converted = self._convert(node)
        self._open.discard(id(node))
        self._done[id(node)] = converted
        return converted

    def _convert(self, node: yaml.Node) -> Node:
        where = self._where(node)
        if node.tag not in _KINDS and (node.tag not in _COLLECTIONS or isinstance(node, yaml.ScalarNode)):
            raise DefinitionError(
                "YAML tags (values that start with !) are not supported",
                where=where,
                remedy="put it in quotes",
            )

        if isinstance(node, yaml.SequenceNode):
            return Items(where, tuple(self.node(item) for item in node.value))
        if isinstance(node, yaml.MappingNode):
            return self._members(node, where)
        return self._scalar(node, where)

    def _members(self, node: yaml.MappingNode, where: str) -> Members:
        """Convert a mapping, including the mappings that it merges with `<<`.

        Explicit keys override merged keys, and earlier merges override later ones.
        """
        merged: list[Members] = []
        members: dict[str, Node] = {}
        places: dict[str, str] = {}
        for key, value in node.value:
            place = self._where(key)
            if key.tag == _MERGE:
                merged += self._merge_sources(value)
                continue
            if not isinstance(key, yaml.ScalarNode) or not key.value.isprintable():
                raise DefinitionError("a key must be a single word", where=place)
            if key.value in members:
                problem = f"{key.value} is given twice, first on line {places[key.value].rpartition(':')[2]}"
                raise DefinitionError(problem, where=place, remedy="remove one")
            places[key.value] = place
            members[key.value] = self.node(value)

        for source in merged:
            for name in source.members.keys() - members.keys():
                members[name] = source.members[name]
                places[name] = source.key_where[name]
        return Members(where, members, places)

    def _merge_sources(self, value: yaml.Node) -> list[Members]:
        converted = self.node(value)
        sources = list(converted.items) if isinstance(converted, Items) else [converted]
        mappings = [source for source in sources if isinstance(source, Members)]
        if len(mappings) < len(sources):
            raise DefinitionError("<< merges only mappings", where=converted.where)
        return mappings

    def _scalar(self, node: yaml.Node, where: str) -> Scalar:
        written: str = node.value
        text = interpolate(written, self._environ, where)
        return Scalar(where, _KINDS[node.tag], written, text, interpolated=text != written)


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
            in_path = _files_in(path) if os.path.isdir(path) else [path]
            for file in in_path:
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
    """List the YAML files in a folder, skipping hidden files such as an editor's lock files.

    Raises DefinitionError if the folder is unreadable or contains no YAML file.
    """
    try:
        files = [
            file for file in folder.iterdir() if file.suffix in SUFFIXES and not file.name.startswith(".")
        ]
    except OSError as error:
        raise DefinitionError(f"cannot be read: {error.strerror}", where=str(folder)) from None
    if not files:
        remedy = "specify a definition file, or a folder of definition files"
        raise DefinitionError("has no *.yaml or *.yml file", where=str(folder), remedy=remedy)
    return sorted(files)


def _claim_names(definition: Definition, owners: dict[tuple[str, str], str]) -> None:
    """Add the definition's unique names to `owners`, which maps (name, server) to the file that uses it.

    Raises DefinitionError, without adding anything, if another file already uses one of the names.
    """
    names = list(_unique_names(definition))
    for name, server in names:
        if owner := owners.get((name, server)):
            remedy = (
                "remove one of the two files, or change the name in the file that has not been applied yet"
            )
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
    for part in (definition, *definition.shards):
        yield f"slot {part.postgres.slot}", f"{login.host.lower()}:{login.port}"
        yield f"connector {part.connect.connector}", definition.connect.url.rstrip("/")


# Escape, environment variable, reference to one of Connect's config providers, anything else.
_PARTS = re.compile(
    r"(?P<escape>\$\$\{)"
    r"|\$\{(?P<name>[A-Za-z_][A-Za-z0-9_]*)(?::-(?P<default>[^}]*))?\}"
    rf"|(?P<provider>{PROVIDER_REFERENCE.pattern})"
    r"|(?P<broken>\$\{)"
)


def interpolate(text: str, environ: Mapping[str, str], where: str = "") -> str:
    """Replace `${NAME}` and `${NAME:-default}` in `text` with values from `environ`.

    The inserted values are not expanded again. As in a shell, the default is used if the variable is unset or
    empty. `$${` stands for a literal `${`. Raises DefinitionError if a variable is malformed, or is unset and
    has no default.
    """

    def replacement(match: re.Match[str]) -> str:
        if match["escape"]:
            return "${"
        if match["provider"]:
            return match["provider"]
        if match["broken"]:
            remedy = "use ${NAME}, ${NAME:-default} or ${provider:path:key}; for a literal '${', use '$${'"
            raise DefinitionError(
                "'${' does not start a valid variable or reference", where=where, remedy=remedy
            )

        name = match["name"]
        default = match["default"]
        value = environ.get(name)
        if default is not None:
            return value or default
        if value is None:
            remedy = f"export it, set a default as ${{{name}:-value}}, or use '$${{' for a literal '${{'"
            raise DefinitionError(f"variable {name} is not set", where=where, remedy=remedy)
        return value

    return _PARTS.sub(replacement, text)
