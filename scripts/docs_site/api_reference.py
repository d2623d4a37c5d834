"""The reference of the Python API as Markdown, from the signatures and docstrings."""

from __future__ import annotations

import dataclasses
import importlib
import inspect
import re
from collections.abc import Callable, Iterator
from textwrap import dedent, indent
from types import ModuleType
from typing import Any

MODULES = {
    "Writing events": "outbox_pipeline.outbox",
    "Consuming events": "outbox_consumers",
    "Alembic": "outbox_pipeline.frameworks.alembic",
    "Webhooks": "outbox_consumers.webhooks",
    "Testing the code that writes events": "outbox_pipeline.testing",
    "Testing handlers": "outbox_consumers.testing",
}
INTERNAL = {"main", "where"}  # their names have no underscore because other modules use them
SIGNATURE_COLUMNS = 90

_INDENTED = r"(?:\n+ +\S.*)*"
_FIELD = rf"^:(?P<kind>param|ivar|raises?|returns?)(?: (?P<names>[^:\n]+))?: *(?P<text>.*{_INDENTED})"
_EXAMPLE = r"(?<=\n\n) {4}.*(?:\n+ {4}.*)*"


def sections() -> str:
    """Return a section for each public module. What several modules or classes share is described once."""
    described: dict[object, str] = {}
    parts = []
    for title, name in MODULES.items():
        module = importlib.import_module(name)
        parts += [f"## {title}", f"Module `{name}`.", markdown(inspect.getdoc(module) or "")]
        for exported, value in _exports(module):
            parts += _entry("###", exported, value, described)
            # A variable has no docstring, so a comment that starts with `#:` describes it.
            parts += re.findall(rf"^#: (.+)\n{exported}\b", inspect.getsource(module), re.M)
    return "\n\n".join(filter(None, parts))


def markdown(docstring: str) -> str:
    """Convert a docstring: fields such as `:param name:` become a list, and indented examples code blocks."""
    return re.sub(f"{_FIELD}|{_EXAMPLE}", _convert, docstring, flags=re.M)


def _convert(found: re.Match[str]) -> str:
    kind, names = found["kind"], found["names"]
    if kind is None:
        return f"```\n{dedent(found[0])}\n```"

    label = [] if kind in ("param", "ivar") else [f"{kind.removesuffix('s').capitalize()}s"]
    if names:
        label.append(", ".join(f"`{name.strip()}`" for name in names.replace("\\", "").split(",")))
    return _list_item(" ".join(label), inspect.cleandoc(found["text"]))


def _list_item(label: str, text: str) -> str:
    return f"- {label}: {indent(markdown(text), '  ').lstrip()}"


def _exports(module: ModuleType) -> list[tuple[str, Any]]:
    """List what a module offers, with the exceptions last."""
    own = [name for name, value in vars(module).items() if inspect.getmodule(value) is module]
    names = [name for name in getattr(module, "__all__", own) if _is_public(name)]
    return sorted(((name, getattr(module, name)) for name in names), key=lambda one: _is_error(one[1]))


def _is_public(name: str) -> bool:
    return not name.startswith("_") and name not in INTERNAL


def _is_error(value: object) -> bool:
    return inspect.isclass(value) and issubclass(value, BaseException)


def _entry(level: str, name: str, value: Any, described: dict[object, str]) -> Iterator[str]:
    """Yield the paragraphs for a function, or for a class and its members."""
    yield f"{level} `{name}`"
    if value in described:
        yield f"See {_link(described[value])}."
        return
    described[value] = name

    if _is_error(value):
        bases = " and ".join(f"`{base.__name__}`" for base in value.__bases__)
        yield f"A subclass of {bases}."
    else:
        yield f"```python\n{_signature(name.rpartition('.')[2], value)}\n```"
    yield markdown(inspect.getdoc(value) or "")

    if inspect.isclass(value):
        if "__init__" in vars(value):
            yield markdown(inspect.cleandoc(value.__init__.__doc__ or ""))
        if not _is_error(value) or "__init__" in vars(value):
            yield from _members(name, value, described)


def _members(owner: str, cls: type, described: dict[object, str]) -> Iterator[str]:
    """Yield the documented properties as a list, and then the documented methods."""
    ours = [base for base in cls.__mro__ if base.__module__.startswith("outbox_")]
    names = dict.fromkeys(name for base in ours for name in vars(base) if _is_public(name))
    members = {name: getattr(cls, name) for name in names if inspect.getdoc(getattr(cls, name))}

    properties = [_property(name, value) for name, value in members.items() if isinstance(value, property)]
    if properties:
        yield "Properties:\n\n" + "\n".join(properties)

    methods = {name: value for name, value in members.items() if inspect.isroutine(value)}
    if shared := [_link(described[value]) for value in methods.values() if value in described]:
        yield f"These methods are also available on `{owner}`: {', '.join(shared)}."
    for name, value in methods.items():
        if value not in described:
            yield from _entry("####", f"{owner}.{name}", value, described)


def _property(name: str, value: property) -> str:
    return _list_item(f"`{name}` (`{value.fget.__annotations__['return']}`)", inspect.getdoc(value) or "")


def _link(name: str) -> str:
    return f"[`{name}`](#{name.lower().replace('.', '')})"


def _signature(name: str, value: Callable[..., object]) -> str:
    """Format a signature. The annotations are the source's text, so every Python gives the same result."""
    signature = inspect.signature(value)
    words: list[str] = []
    for parameter in signature.parameters.values():
        if parameter.kind is parameter.KEYWORD_ONLY and not any(word.startswith("*") for word in words):
            words.append("*")
        if parameter.name != "self":
            words.append(_parameter(parameter, value))

    start = f"{_keywords(value)} {name}("
    end = ")" if inspect.isclass(value) else f") -> {signature.return_annotation}"
    line = start + ", ".join(words) + end
    if len(line) <= SIGNATURE_COLUMNS:
        return line
    return "\n".join([start, *(f"    {word}," for word in words), end])


def _keywords(value: Callable[..., object]) -> str:
    if inspect.isclass(value):
        return "class"

    function = inspect.unwrap(value)
    if function is not value and inspect.isasyncgenfunction(function):
        return "@asynccontextmanager\nasync def"
    if function is not value and inspect.isgeneratorfunction(function):
        return "@contextmanager\ndef"
    return "async def" if inspect.iscoroutinefunction(function) else "def"


def _parameter(parameter: inspect.Parameter, owner: object) -> str:
    stars = {"VAR_POSITIONAL": "*", "VAR_KEYWORD": "**"}.get(parameter.kind.name, "")
    text = f"{stars}{parameter.name}: {parameter.annotation}"
    default = parameter.default
    if default is parameter.empty:
        return text

    for field in dataclasses.fields(owner) if dataclasses.is_dataclass(owner) else ():
        if field.name == parameter.name and field.default_factory is not dataclasses.MISSING:
            default = field.default_factory()
    return f"{text} = {'...' if inspect.isroutine(default) else repr(default)}"
