"""The docstrings of the public API list the parameters that their signatures have."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterator
from typing import Any

import outbox_consumers
from outbox_consumers import testing as consumer_testing
from outbox_consumers import webhooks
from outbox_pipeline import outbox, testing
from outbox_pipeline.frameworks import alembic

MODULES = (outbox, testing, alembic, outbox_consumers, webhooks, consumer_testing)
# Only the library constructs these classes, so users never pass their parameters. The same goes for errors.
RESULTS = {"AttemptResult", "DeadJob", "Endpoint", "Health", "WorkerHealth"}


def public_callables() -> Iterator[tuple[str, Callable[..., Any]]]:
    """Yield the exported functions and classes, and the methods of the classes, with their names."""
    for module in MODULES:
        own = [name for name, value in vars(module).items() if inspect.getmodule(value) is module]
        for name in getattr(module, "__all__", own):
            value = getattr(module, name)
            is_error = inspect.isclass(value) and issubclass(value, Exception)
            # `include_name` is called by Alembic.
            if name.startswith("_") or name == "include_name" or is_error:
                continue

            yield name, value
            for method, function in inspect.getmembers(value, inspect.isfunction):
                if inspect.isclass(value) and not method.startswith("_"):
                    yield f"{name}.{method}", function


PUBLIC = dict(public_callables())


def parameters_of(name: str) -> list[str]:
    return [parameter for parameter in inspect.signature(PUBLIC[name]).parameters if parameter != "self"]


def docstring_of(name: str) -> str:
    constructor = vars(PUBLIC[name]).get("__init__")
    return "\n".join(inspect.getdoc(part) or "" for part in (PUBLIC[name], constructor) if part)


def listed_by(name: str) -> list[str]:
    fields = re.findall(r"^:param ([^:]+):", docstring_of(name), re.M)
    return [parameter for field in fields for parameter in field.split(", ")]


def described_by(name: str, visited: tuple[str, ...] = ()) -> set[str]:
    """Return the names that a callable lists, has as properties, or leaves to a callable it refers to."""
    described = set(listed_by(name))
    described |= {member for member, value in vars(PUBLIC[name]).items() if isinstance(value, property)}

    owner = name.partition(".")[0]
    for other in re.findall(r"(?:[Ss]ee|version of)\s+`(?:outbox\.)?([\w.]+)`", docstring_of(name)):
        for target in {other, f"{owner}.{other}"} & (PUBLIC.keys() - visited):
            described |= described_by(target, (*visited, name))
    return described


def test_docstrings_of_public_callables_with_three_or_more_parameters_describe_them_all() -> None:
    missing = [
        f"{name}: {parameter}"
        for name in PUBLIC
        if name not in RESULTS and len(parameters_of(name)) >= 3
        for parameter in parameters_of(name)
        if parameter not in described_by(name)
    ]
    assert missing == []


def test_a_docstring_lists_only_existing_parameters_in_the_order_of_the_signature() -> None:
    lists = {name: listed_by(name) for name in PUBLIC if listed_by(name)}
    assert "Consumer" in lists
    assert lists == {
        name: [parameter for parameter in parameters_of(name) if parameter in listed]
        for name, listed in lists.items()
    }
