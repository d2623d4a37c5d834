"""Turn instances of dataclasses, pydantic models and msgspec structs into JSON, and back.

pydantic and msgspec classes are recognised by their attributes, and are converted by their own library.
Dataclasses are encoded in the same way: Decimal, UUID, date, time and datetime become strings.
"""

from __future__ import annotations

import dataclasses
import json
import types
import typing
from collections import abc
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import date, datetime, time
from decimal import Decimal
from enum import Enum
from functools import cache, lru_cache, partial
from importlib import import_module
from itertools import starmap
from operator import attrgetter, methodcaller
from typing import Any, Final, TypeAlias
from uuid import UUID

from outbox_connectors.errors import UsageError
from outbox_connectors.record import JsonText, OutboxEvent

# Converts a parsed JSON value, in which fractions are Decimal. Its second argument is the path for errors.
_Convert: TypeAlias = Callable[[Any, str], Any]
_FROM_TEXT: Final[dict[object, Callable[[str], object]]] = {
    str: str,
    UUID: UUID,
    datetime: datetime.fromisoformat,
    date: date.fromisoformat,
    time: time.fromisoformat,
}
_COLLECTIONS: Final[dict[object, Callable[[Iterable[Any]], object]]] = {
    list: list,
    tuple: tuple,
    set: set,
    frozenset: frozenset,
    abc.Sequence: list,
    abc.Set: frozenset,
}
_SHOWN_ERRORS: Final = 5


class InvalidPayload(ValueError):
    """A payload does not match its class. The message identifies the field, but omits its value."""


def is_payload_class(cls: object) -> bool:
    """Return whether `cls` is a dataclass, a pydantic model or a msgspec struct."""
    if cls is JsonText or cls is OutboxEvent:
        return False
    return isinstance(cls, type) and (_is_foreign(cls) or dataclasses.is_dataclass(cls))


def _is_foreign(cls: type) -> bool:
    """Return whether pydantic or msgspec encodes and decodes this class."""
    return hasattr(cls, "__pydantic_validator__") or hasattr(cls, "__struct_fields__")


def to_json(value: object) -> str:
    """Encode a payload. Raises TypeError or ValueError if it cannot be represented as JSON."""
    return _foreign_json(value) if _is_foreign(type(value)) else _encode(value)


def _foreign_json(value: Any) -> str:
    if hasattr(value, "__struct_fields__"):
        return str(import_module("msgspec.json").encode(value).decode())
    return str(value.__pydantic_serializer__.to_json(value, by_alias=True, round_trip=True).decode())


def _jsonable(value: Any) -> object:
    return _converter_of(value.__class__)(value)  # unlike `type`, this sees through Django's lazy objects


@lru_cache(maxsize=1024)
def _converter_of(cls: Any) -> Callable[[Any], object]:
    """Return a function that converts an instance of `cls` to a value that the json module can encode."""
    if issubclass(cls, Decimal | UUID):
        return str
    if issubclass(cls, date | time):
        return methodcaller("isoformat")
    if issubclass(cls, Enum):
        return attrgetter("value")
    if issubclass(cls, set | frozenset):
        return list
    if _is_foreign(cls):
        return lambda value: json.loads(_foreign_json(value))
    if is_payload_class(cls):
        names = [field.name for field in dataclasses.fields(cls)]
        return lambda value: {name: getattr(value, name) for name in names}
    raise TypeError(f"Object of type {cls.__name__} is not JSON serializable")


# Created once, because json.dumps creates an encoder for every call that has options.
_encode: Final[Callable[[object], str]] = json.JSONEncoder(
    ensure_ascii=False, allow_nan=False, default=_jsonable
).encode


def is_encoded(value: object) -> bool:
    """Return whether a value is a string with a JSON object or array, which would be encoded twice."""
    if not isinstance(value, str) or not value.lstrip().startswith(("{", "[")):
        return False
    try:
        json.loads(value)
    except (ValueError, RecursionError):
        return False
    return True


@cache
def reader_of(cls: type) -> Callable[[str | bytes], Any]:
    """Return a function that decodes JSON into an instance of a payload class, or raises InvalidPayload.

    For a dataclass, unknown JSON members are ignored, so that writers can add fields. Raises UsageError if a
    field of a dataclass has a type that cannot be read from JSON.
    """
    if _is_foreign(cls):
        return partial(_read_foreign, cls)
    convert = _converter(cls, cls.__name__, {})

    def read(text: str | bytes) -> Any:
        try:
            return convert(json.loads(text, parse_float=Decimal), "$")
        except InvalidPayload:
            raise
        except (ValueError, ArithmeticError, RecursionError) as error:
            raise InvalidPayload(f"not JSON: {error}") from None

    return read


def check_round_trip(value: object, text: str) -> None:
    """Raise InvalidPayload unless the JSON string `text` decodes back to `value`.

    Nothing is checked for a plain value, or for a dataclass with a field that cannot be read from JSON.
    """
    cls: type = type(value)
    if (read := _own_reader(cls)) and (path := _first_changed_path(value, read(text), "$")):
        raise InvalidPayload(f"{path}: would be decoded as a different value")


@cache
def _own_reader(cls: type) -> Callable[[str], Any] | None:
    try:
        return reader_of(cls) if is_payload_class(cls) else None
    except UsageError:  # no handler can have this class
        return None


def _first_changed_path(sent: Any, read_back: Any, path: str) -> str | None:
    """Return the path of the first value that differs. A mere change of type (UUID to str) is ignored."""
    if is_payload_class(type(sent)) and is_payload_class(type(read_back)):
        pairs = [
            (getattr(sent, name, None), getattr(read_back, name, None), f"{path}.{name}")
            for name in _written(sent)
        ]
    elif sent == read_back or (
        type(sent) is float and type(read_back) is Decimal and sent == float(read_back)
    ):
        return None
    elif (
        isinstance(sent, list | tuple) and isinstance(read_back, list | tuple) and len(sent) == len(read_back)
    ):
        pairs = [(item, read_back[at], f"{path}[{at}]") for at, item in enumerate(sent)]
    elif isinstance(sent, dict) and isinstance(read_back, dict) and sent.keys() == read_back.keys():
        pairs = [(item, read_back[key], f"{path}[...]") for key, item in sent.items()]
    else:
        with suppress(TypeError, ValueError):
            if _encode(sent).replace('+00:00"', 'Z"') == _encode(read_back).replace('+00:00"', 'Z"'):
                return None
        return path

    return next(filter(None, starmap(_first_changed_path, pairs)), None)


def _written(value: Any) -> Iterable[str]:
    """Return the names of a payload's fields, except pydantic fields marked with `exclude`."""
    if fields := getattr(type(value), "__pydantic_fields__", None):
        return [name for name, field in fields.items() if not field.exclude]
    return [*getattr(value, "__struct_fields__", ()), *getattr(value, "__dataclass_fields__", ())]


def _read_foreign(cls: Any, text: str | bytes, path: str = "$") -> Any:
    """Decode JSON as `cls` with msgspec or pydantic. Field paths in InvalidPayload start with `path`."""
    if hasattr(cls, "__struct_fields__"):
        msgspec = import_module("msgspec")
        try:
            return msgspec.json.decode(text, type=cls)
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            raise InvalidPayload(str(error).replace("`$", f"`{path}")) from None

    try:
        return cls.__pydantic_validator__.validate_json(text)
    except import_module("pydantic").ValidationError as error:
        details = error.errors()[:_SHOWN_ERRORS]
        lines = (f"{'.'.join([path, *map(str, detail['loc'])])}: {detail['msg']}" for detail in details)
        raise InvalidPayload("; ".join(lines)) from None


def _converter(hint: Any, field: str, known: dict[type, _Convert]) -> _Convert:
    """Build the converter for a type. `known` caches dataclass converters, to allow recursive types."""
    origin = typing.get_origin(hint) or hint
    arguments = typing.get_args(hint)
    if isinstance(hint, typing.NewType) or hasattr(hint, "__value__"):  # or an alias of a `type` statement
        return _converter(getattr(hint, "__supertype__", None) or hint.__value__, field, known)

    if is_payload_class(origin) and not arguments:
        if _is_foreign(hint):
            return lambda value, path: _read_foreign(hint, _encode(_untyped(value, path)), path)
        return known.get(hint) or _dataclass(hint, known)

    if origin is typing.Literal:
        choices = {choice.value if isinstance(choice, Enum) else choice: choice for choice in arguments}
        return partial(_choice, choices)
    if simple := _simple(hint):
        return simple

    converters = [_converter(argument, field, known) for argument in arguments if argument is not Ellipsis]
    if origin in (typing.Union, types.UnionType):
        alternatives = [convert for convert in converters if convert is not _null]
        return partial(_union, types.NoneType in arguments, alternatives)
    if origin in (dict, abc.Mapping):
        key_of, member_of = converters or [_untyped, _untyped]
        numbered = arguments[:1] == (int,)  # JSON has only strings as keys
        return partial(_mapping, partial(_parsed, int, (str,), int) if numbered else key_of, member_of)
    if origin is tuple and arguments and Ellipsis not in arguments:
        return partial(_fixed_tuple, converters)
    if origin in _COLLECTIONS:
        return partial(_collection, _COLLECTIONS[origin], converters[0] if converters else _untyped)

    raise UsageError(
        f"{field} has the type {getattr(hint, '__name__', hint)}, which cannot be read from JSON",
        remedy="change it, or use a pydantic model or a msgspec struct",
    )


def _simple(hint: Any) -> _Convert | None:
    """Return the converter of a scalar type, an enumeration or Any; None for every other type."""
    if isinstance(hint, type) and issubclass(hint, Enum):
        return partial(_member, hint)
    if hint in _FROM_TEXT:
        return partial(_parsed, hint, (str,), _FROM_TEXT[hint])

    numbers: dict[object, tuple[type, ...]] = {
        bool: (bool,),
        int: (int,),
        float: (int, Decimal),
        Decimal: (str, int, Decimal),
    }
    if hint in numbers:
        return partial(_parsed, hint, numbers[hint], hint)

    if hint in (Any, object):
        return _untyped
    return _null if hint is types.NoneType else None


def _dataclass(cls: type, known: dict[type, _Convert]) -> _Convert:
    """Build the converter of a dataclass, and add it to `known`."""
    fields: list[tuple[str, type | None, _Convert]] = []  # with the type of a value that needs no conversion
    given = [field for field in dataclasses.fields(cls) if field.init]
    required = [
        member.name for member in given if member.default is member.default_factory is dataclasses.MISSING
    ]

    def convert(value: Any, path: str) -> Any:
        _expect(value, dict, "an object", path)
        for name in required:
            if name not in value:
                raise InvalidPayload(f"{path}.{name}: is missing")

        members = {}
        for name, unconverted, member in fields:
            if name in value:
                one = value[name]
                members[name] = one if type(one) is unconverted else member(one, f"{path}.{name}")
        try:
            return cls(**members)
        except (ValueError, TypeError, AssertionError) as error:  # of its __post_init__
            raise InvalidPayload(f"{path}: {error}") from None

    # Registered before its fields are resolved, because one of them may refer to this class.
    known[cls] = convert
    try:
        hints = typing.get_type_hints(cls)
    except NameError as error:
        raise UsageError(
            f"cannot resolve the types of {cls.__name__}: {error}", remedy="import that name at run time"
        ) from None

    for field in given:
        hint = hints[field.name]
        unconverted = hint if hint in (str, int, bool, Decimal) else None
        fields.append((field.name, unconverted, _converter(hint, f"{cls.__name__}.{field.name}", known)))
    return convert


def _expect(value: object, kind: type, what: str, path: str) -> None:
    if type(value) is not kind:
        raise InvalidPayload(f"{path}: is not {what}")


def _null(value: Any, path: str) -> None:
    _expect(value, types.NoneType, "null", path)


def _untyped(value: Any, path: str) -> Any:
    """Return a value as `json.loads` would have parsed it."""
    if isinstance(value, dict):
        return {key: _untyped(member, path) for key, member in value.items()}
    if isinstance(value, list):
        return [_untyped(member, path) for member in value]
    return float(value) if isinstance(value, Decimal) else value


def _parsed(
    hint: type, kinds: tuple[type, ...], parse: Callable[[Any], object], value: Any, path: str
) -> Any:
    try:
        if type(value) in kinds:
            return parse(value)
    except (ValueError, ArithmeticError):
        pass
    raise InvalidPayload(f"{path}: is not a valid {hint.__name__}")


def _member(cls: type[Enum], value: Any, path: str) -> Any:
    try:
        return cls(_untyped(value, path))
    except (ValueError, TypeError):
        raise InvalidPayload(f"{path}: is not a valid {cls.__name__}") from None


def _choice(choices: dict[object, object], value: Any, path: str) -> Any:
    for written, choice in choices.items():
        if type(written) is type(value) and written == value:
            return choice
    raise InvalidPayload(f"{path}: is not one of {', '.join(map(repr, choices))}")


def _union(optional: bool, converters: list[_Convert], value: Any, path: str) -> Any:
    """Return the result of the first converter that accepts the value. `optional` allows None."""
    if value is None and optional:
        return None

    errors = []
    for convert in converters:
        try:
            return convert(value, path)
        except InvalidPayload as error:
            errors.append(str(error))
    raise InvalidPayload(" and ".join(errors))


def _mapping(key_of: _Convert, member_of: _Convert, value: Any, path: str) -> Any:
    _expect(value, dict, "an object", path)
    return {
        key_of(key, f"a key of {path}"): member_of(member, f"{path}[...]") for key, member in value.items()
    }


def _fixed_tuple(converters: list[_Convert], value: Any, path: str) -> Any:
    if type(value) is not list or len(value) != len(converters):
        raise InvalidPayload(f"{path}: is not an array of {len(converters)}")
    return tuple(convert(value[at], f"{path}[{at}]") for at, convert in enumerate(converters))


def _collection(make: Callable[[Iterable[Any]], object], convert: _Convert, value: Any, path: str) -> Any:
    _expect(value, list, "an array", path)
    try:
        return make([convert(item, f"{path}[{at}]") for at, item in enumerate(value)])
    except TypeError:
        raise InvalidPayload(f"{path}: has a member that a set cannot hold") from None
