"""What a user meets in the Python API is small, and complete."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterator
from types import ModuleType

import pytest

import outbox_consumers
from outbox_connectors import errors as shared_errors
from outbox_consumers import Consumer, errors, webhooks
from outbox_pipeline import outbox

ERRORS = {
    name
    for module in (shared_errors, errors)
    for name, value in vars(module).items()
    if isinstance(value, type) and issubclass(value, Exception)
}


def public_docstrings(module: ModuleType) -> str:
    exported = [getattr(module, name) for name in module.__all__]
    members = [
        member
        for value in exported
        if inspect.isclass(value) and not issubclass(value, Exception)
        for name, member in inspect.getmembers(value)
        if not name.startswith("_")
    ]
    return "\n".join(inspect.getdoc(value) or "" for value in [*exported, *members])


@pytest.mark.parametrize(
    ("documented", "exporting"),
    [(outbox_consumers, outbox_consumers), (webhooks, outbox_consumers), (outbox, outbox)],
)
def test_exceptions_mentioned_in_public_docstrings_are_exported(
    documented: ModuleType, exporting: ModuleType
) -> None:
    named = ERRORS & set(re.findall(r"\w+", public_docstrings(documented)))
    assert named
    assert named <= {*documented.__all__, *exporting.__all__}


def public_functions(module: ModuleType) -> Iterator[Callable[..., object]]:
    """Yield the exported functions, and the methods and properties of the exported classes."""
    for value in (getattr(module, name) for name in module.__all__):
        members = inspect.getmembers(value) if inspect.isclass(value) else [("", value)]
        for name, member in members:
            function = member.fget if isinstance(member, property) else member
            if inspect.isfunction(function) and not name.startswith("_"):
                yield inspect.unwrap(function)


@pytest.mark.parametrize("module", [outbox_consumers, webhooks])
def test_the_classes_that_public_functions_return_are_exported(module: ModuleType) -> None:
    returned = {
        function.__globals__.get(name)
        for function in public_functions(module)
        for name in re.findall(r"\w+", str(function.__annotations__.get("return")))
    }
    ours = {
        value.__name__
        for value in returned
        if inspect.isclass(value) and value.__module__.startswith("outbox_")
    }
    assert "WorkerHealth" in ours
    assert ours - {*module.__all__, *outbox_consumers.__all__} == set()


def test_consumer_constructor_has_at_most_18_parameters() -> None:
    assert len(inspect.signature(Consumer).parameters) <= 18
