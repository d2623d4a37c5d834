"""What a user meets in the Python API is small, and complete."""

from __future__ import annotations

import inspect
import re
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
def test_the_errors_that_docstrings_name_are_exported(documented: ModuleType, exporting: ModuleType) -> None:
    named = ERRORS & set(re.findall(r"\w+", public_docstrings(documented)))
    assert named
    assert named <= {*documented.__all__, *exporting.__all__}


def test_a_consumer_has_few_parameters() -> None:
    assert len(inspect.signature(Consumer).parameters) <= 18
