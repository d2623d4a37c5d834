"""The shell commands that messages suggest. Always use this module to build one.

A command is a value. It becomes text with `str`, which adds the way in which this process was started, such
as `python manage.py outboxctl`. So a module must not format a command while it is being imported: a constant
that mentions a command is a `Sentence`.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from string import Formatter
from typing import Final, LiteralString

MAX_COMMAND_BYTES: Final = 128_000  # Linux limits one argument to 128 KiB (MAX_ARG_STRLEN in execve(2))

_PLACE: Final = "{}"
_invocations: Final[list[Command]] = []  # for all threads, and for the processes that are forked


@dataclass(frozen=True, slots=True)
class ShellVariable:
    """A shell variable that the user must set first. If it is unset, the shell stops and prints `hint`.

    `prefix` and `suffix` become part of the same argument.
    """

    name: LiteralString
    hint: LiteralString = ""
    prefix: str = ""
    suffix: str = ""


@dataclass(frozen=True, slots=True)
class Command:
    """A command for bash or zsh. Each of its `words` is already quoted."""

    words: tuple[str, ...]

    def __str__(self) -> str:
        return " ".join(self.words)


@dataclass(frozen=True, slots=True)
class Outboxctl(Command):
    """A command of outboxctl. `words` start with its name, and `options` select the pipeline."""

    options: tuple[str, ...] = ()

    def __str__(self) -> str:
        return " ".join((str(invocation() or "outboxctl"), *map(quoted, self.options), *self.words))

    @property
    def name(self) -> str:
        return self.words[0]

    def with_options(self, options: Iterable[str]) -> Outboxctl:
        """Return the command with these global options, such as `-f FILE`."""
        return replace(self, options=tuple(options))


@dataclass(frozen=True, slots=True)
class Sentence:
    """Text with commands in it, which stay values until the text is printed."""

    parts: tuple[str | Command, ...]

    def __str__(self) -> str:
        return "".join(map(str, self.parts))

    def __add__(self, text: str) -> Sentence:
        return Sentence((*self.parts, text))

    def __bool__(self) -> bool:
        return any(self.parts)

    @property
    def commands(self) -> tuple[Command, ...]:
        return tuple(part for part in self.parts if isinstance(part, Command))


def command(template: LiteralString, *values: object) -> Command:
    """Fill the `{}` placeholders in `template` with `values`, quoted for bash and zsh.

    A placeholder must be a separate word. Each value becomes one argument, except that a list or tuple
    becomes one argument per item. A string value that starts with a hyphen would be read as an option, so it
    is moved to the end, after `--`, unless it follows an option.

    >>> str(command("envsubst {}", "$HOST"))
    "envsubst '$HOST'"
    """
    return Command(_words(template, values))


def outboxctl(template: LiteralString, *values: object) -> Outboxctl:
    """Build a command of outboxctl. `template` starts with the command's name; see `command`.

    >>> str(outboxctl("connectors stop {} --force", "$(orders)"))
    "outboxctl connectors stop '$(orders)' --force"
    """
    return Outboxctl(_words(template, values))


def sentence(template: LiteralString, /, *values: object, **named: object) -> Sentence:
    """Fill the placeholders `{}` and `{name}`. Commands, also those in a `Sentence`, stay values."""
    remaining = iter(values)
    parts: list[str | Command] = []
    for text, name, _, _ in Formatter().parse(template):
        parts.append(text)
        if name is None:
            continue
        value = named[name] if name else next(remaining)
        if isinstance(value, Sentence):
            parts += value.parts
        else:
            parts.append(value if isinstance(value, Command) else str(value))
    return Sentence(tuple(parts))


def _words(template: LiteralString, values: tuple[object, ...]) -> tuple[str, ...]:
    if template.split().count(_PLACE) != len(values):
        raise TypeError(f"{len(values)} values do not fit the template {template!r}")
    remaining = iter(values)
    words: list[str] = []
    operands: list[str] = []
    for word in template.split():
        if word != _PLACE:
            words.append(word)
            continue
        value = next(remaining)
        if isinstance(value, list | tuple):
            words += map(_argument, value)
        elif isinstance(value, str) and value.startswith("-") and not (words and words[-1].startswith("-")):
            operands.append(_argument(value))
        else:
            words.append(_argument(value))
    return (*words, "--", *operands) if operands else tuple(words)


@contextmanager
def invoked_as(program: Command) -> Iterator[None]:
    """Temporarily set the program of suggested commands, such as `python manage.py outboxctl`."""
    _invocations.append(program)
    try:
        yield
    finally:
        _invocations.pop()


def invocation() -> Command | None:
    """Return the program that `invoked_as` has set, if any."""
    return _invocations[-1] if _invocations else None


def _argument(value: object) -> str:
    if not isinstance(value, ShellVariable):
        return quoted(str(value))
    prefix = quoted(value.prefix) if value.prefix else ""
    suffix = quoted(value.suffix) if value.suffix else ""
    return f'{prefix}"${{{value.name}:?{value.hint}}}"{suffix}'


def quoted(text: str) -> str:
    """Quote a string as a single shell argument.

    A string with control characters is written in the $'...' syntax of bash and zsh. Any quote character in
    such a string becomes an octal escape. A shell that lacks this syntax then gets the wrong text, but cannot
    mistake any of it for a command.
    """
    if text.isprintable():
        # zsh replaces =NAME with the path of a program. In an assignment, it also does so after a colon.
        is_plain = shlex.quote(text) == text and ":=" not in f":{text}"
        return text if is_plain else "'" + text.replace("'", r"'\''") + "'"
    return "$'" + "".join(_octal_if_special(byte) for byte in text.encode(errors="replace")) + "'"


def _octal_if_special(byte: int) -> str:
    return chr(byte) if 0x20 <= byte < 0x7F and byte not in b"'\\" else f"\\{byte:03o}"
