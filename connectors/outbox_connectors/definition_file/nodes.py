"""Represent the YAML definition file as a tree of nodes, and read typed values from the tree.

Reading an invalid value raises DefinitionError, which gives the file, line, cause and remedy. Error
messages never show values from environment variables, because those values may be secrets.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, fields
from enum import StrEnum
from functools import reduce
from typing import Any, TypeVar, cast

from outbox_connectors.errors import DefinitionError, nearest
from outbox_connectors.shared.text.quantities import AmbiguousDuration
from outbox_connectors.value_types import FLAG, BadValue, Key, keys_of

T = TypeVar("T")


class Kind(StrEnum):
    """The type that YAML resolves a scalar to."""

    TEXT = "text"
    NUMBER = "a number"
    FLAG = "true or false"
    NOTHING = "empty"


@dataclass(frozen=True, slots=True)
class Scalar:
    """A YAML scalar. `written` is the text in the file, and `text` is its interpolated value."""

    where: str
    kind: Kind
    written: str
    text: str
    interpolated: bool


@dataclass(frozen=True, slots=True)
class Items:
    """A YAML list. `where` is its location in the definition file."""

    where: str
    items: tuple[Node, ...]


@dataclass(frozen=True, slots=True)
class Members:
    """A YAML mapping. `key_where` maps each key to its `file:line` location."""

    where: str
    members: Mapping[str, Node]
    key_where: Mapping[str, str]


Node = Scalar | Items | Members


def _kind_of(node: Node) -> str:
    match node:
        case Items():
            return "a list"
        case Members():
            return "a mapping"
        case Scalar(kind=kind):
            return str(kind)


class Section:
    """Validated access to one mapping of the file. `path` is its dotted name, such as `postgres.connector`.

    The constructor raises DefinitionError for a key that is not among `keys`.
    """

    def __init__(
        self, node: Node, keys: Mapping[str, Key], path: str = "", root: Section | None = None
    ) -> None:
        if not isinstance(node, Members):
            raise DefinitionError(f"{path} must be a mapping, not {_kind_of(node)}", where=node.where)

        self.keys = keys
        self._node = node
        self._path = path
        self._root = root or self

        for key in node.members:
            if key not in keys:
                name = self._name(key)
                remedy = nearest(key, keys)
                raise DefinitionError(f"unknown key {name}", where=node.key_where[key], remedy=remedy)

    def read(self, cls: type[T], **given: object) -> T:
        """Build the dataclass `cls` from this section. Fields passed in `given` are not read from the file.

        A key that is `none_if_absent` stays None if it is absent. Invalid values raise DefinitionError.
        """
        declared = keys_of(cls)
        kind = cast(Any, cls)
        for field in fields(kind):
            key = declared.get(field.name)
            if (
                key
                and field.name not in given
                and (self.has(key.name) or field.default is not None or key.default)
            ):
                given[field.name] = self.value(key.name)
        return cls(**given)

    def value(self, key: str, *, required: bool = True) -> Any:
        """Validate, parse and return the value of a key, using its default if it is not set.

        Subsections become dataclasses, other mappings become dicts, and lists become tuples. Raises
        DefinitionError if the value is invalid, or is missing and has no default. With `required=False`, a
        missing string is returned as "" instead.
        """
        kind = self.keys[key].type
        if kind.keys:
            inner = self.section(key)
            # A section without a dataclass holds a single key, and stands for that key's value.
            return inner.read(kind.section) if kind.section else inner.value(*kind.keys)
        if "object" in kind.types:
            return {name: kind.parse(text) for name, text in self._properties(key)}
        if "array" in kind.types:
            return tuple(map(kind.parse, self._items(key)))

        text = self._text(key, required)
        if remedy := kind.check(text):
            raise self.fault(key, f"is not usable: {self.shown(key, text)}", remedy)
        try:
            return kind.parse(text)
        except BadValue as bad:
            raise self.fault(key, bad.args[0].format(self.shown(key, text)), bad.args[1]) from None
        except AmbiguousDuration as error:
            raise self.fault(key, f"{error.problem}: {self.shown(key, text)}", error.remedy) from None
        except ValueError:
            raise self.fault(key, f"cannot be understood: {self.shown(key, text)}", kind.remedy) from None

    def section(self, key: str) -> Section:
        """Return the subsection at `key`, which is empty if the key is absent and optional."""
        node = self._get(key)
        if node is None and self.keys[key].default is None:
            raise self._missing_key_error(key)
        empty = Members(self._node.key_where.get(key, self._node.where), {}, {})
        return Section(node or empty, self.keys[key].type.keys, self._name(key), self._root)

    def sections(self, key: str) -> Mapping[str, Section]:
        """Return the subsections under `key`, keyed by their user-defined names."""
        outer = self._members(key)
        keys = self.keys[key].type.keys
        nodes = {
            name: _given(node) or Members(outer.key_where[name], {}, {})
            for name, node in outer.members.items()
        }
        return {
            name: Section(node, keys, f"{self._name(key)}.{name}", self._root) for name, node in nodes.items()
        }

    def has(self, key: str) -> bool:
        """Return whether the file gives a value for a key."""
        return self._get(key) is not None

    def shown(self, key: str, value: str) -> str:
        """Quote the value of `key` for an error message, without expanding variables that may be secret."""
        node = self._get(key)
        return repr(node.written if isinstance(node, Scalar) else value)

    def fault(self, key: str, problem: str, remedy: str = "") -> DefinitionError:
        """Build an error that points to the line of `key`."""
        where = self._node.key_where.get(key, self._node.where)
        return DefinitionError(f"{self._name(key)} {problem}", where=where, remedy=remedy)

    def key_fault(self, key: str, member: str, problem: str, remedy: str = "") -> DefinitionError:
        """Build an error that points to the line of the nested entry `key.member`."""
        where = self._members(key).key_where.get(member, self._node.where)
        return DefinitionError(f"{self._name(key)}.{member} {problem}", where=where, remedy=remedy)

    def _name(self, key: str) -> str:
        return f"{self._path}.{key}" if self._path else key

    def _get(self, key: str) -> Node | None:
        """Return the node of a key, or None if the key is absent or has no value."""
        return _given(self._node.members.get(key))

    def _missing_key_error(self, key: str) -> DefinitionError:
        return DefinitionError(f"{self._name(key)} is missing", where=self._node.where, remedy="add it")

    def _text(self, key: str, required: bool) -> str:
        """Return the text of a scalar. If the key is unset, return its default with `<other.key>` expanded.

        If `required` is set and the key has no default, a missing or empty value raises DefinitionError.
        """
        node = self._get(key)
        default = self.keys[key].default
        required = required and default is None
        if node is None:
            if required:
                raise self._missing_key_error(key)
            return re.sub(r"<([\w.]+)>", self._referred_to, (default or "").strip('"'))

        if not isinstance(node, Scalar):
            raise self.fault(key, f"must be a single value, not {_kind_of(node)}")
        if self.keys[key].type.remedy:  # only a type that has a remedy accepts YAML numbers and booleans
            return node.text.strip()
        if not self._require_text(key, node) and required:
            raise self.fault(key, "is empty")
        return node.text

    def _referred_to(self, match: re.Match[str]) -> str:
        """Return the value of the key that a `<section.key>` placeholder in a default refers to."""
        *outer, key = match[1].split(".")
        section = reduce(Section.section, outer, self._root)
        value = section.value(key)
        return str(section.keys[key].default if value is None else value)

    def _require_text(self, key: str, scalar: Scalar) -> str:
        """Return a scalar's text. Raise DefinitionError if it is an unquoted number or boolean."""
        if scalar.kind in (Kind.NUMBER, Kind.FLAG) and not scalar.interpolated:
            raise self.fault(key, f"must be text, but YAML parses it as {scalar.kind}", "put it in quotes")
        return scalar.text

    def _items(self, key: str) -> Iterator[str]:
        node = self._get(key) or Items("", ())
        name = self._name(key)
        if not isinstance(node, Items):
            raise self.fault(key, f"must be a list, not {_kind_of(node)}", "use [a, b]")

        for item in node.items:
            if not isinstance(item, Scalar):
                raise DefinitionError(f"{name} holds {_kind_of(item)}", where=item.where)
            if not self._require_text(key, item):
                raise DefinitionError(f"{name} has an empty entry", where=item.where)
            if remedy := self.keys[key].type.check(item.text):
                problem = f"{name} has an unusable entry: {item.written!r}"
                raise DefinitionError(problem, where=item.where, remedy=remedy)
            yield item.text

    def _members(self, key: str) -> Members:
        node = self._get(key) or Members(self._node.where, {}, {})
        if not isinstance(node, Members):
            raise self.fault(key, f"must be a mapping, not {_kind_of(node)}")
        return node

    def _properties(self, key: str) -> Iterator[tuple[str, str]]:
        """Yield the (name, text) pairs of a free-form mapping. Booleans become `true` or `false`."""
        for name, node in self._members(key).members.items():
            if not isinstance(node, Scalar) or node.kind is Kind.NOTHING:
                problem = f"must be a single value, not {_kind_of(node)}"
                raise self.key_fault(key, name, problem, "use '' for an empty value")

            if node.kind is Kind.FLAG:
                yield name, str(FLAG.parse(node.text)).lower()
            else:
                yield name, node.text


def _given(node: Node | None) -> Node | None:
    """Return the node, or None if it is a YAML null."""
    return None if isinstance(node, Scalar) and node.kind is Kind.NOTHING else node
