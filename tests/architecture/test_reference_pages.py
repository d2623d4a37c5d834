"""The generated parts of the reference are current, and readable as plain Markdown."""

from __future__ import annotations

import re

import pytest

from docs_site import api_reference, reference
from support import pages


def test_the_generated_pages_are_current() -> None:
    outdated = [str(page.relative_to(pages.ROOT)) for page in reference.outdated()]
    assert not outdated, f"run `make reference` to update {', '.join(outdated)}"


def test_every_generated_part_has_its_start_and_end_mark_on_one_page() -> None:
    part = re.compile(r"^<!-- generated: (\w+) -->\n.+?^<!-- end -->", re.M | re.S)
    marked = [name for page in pages.SITE for name in part.findall(page.read_text("utf-8"))]
    assert sorted(marked) == sorted(reference.PARTS)


def test_the_api_page_has_no_sphinx_markup_and_no_representation_of_an_object() -> None:
    leftovers = r"^ *:\w[^:\n]*:|:\w+:`|``\w|<class |<function |<factory>| at 0x"
    assert re.findall(leftovers, re.sub(r"```\w*", "", pages.read("reference/api")), re.M) == []


@pytest.mark.parametrize(
    ("docstring", "markdown"),
    [
        (":param a: One\n    line.\n:param b, c: Two.", "- `a`: One\n  line.\n- `b`, `c`: Two."),
        (":param a:\n    One.\n\n    Two.\n\nProse.", "- `a`: One.\n\n  Two.\n\nProse."),
        (":param a: One of:\n\n    - x\n      y\n    - z", "- `a`: One of:\n\n  - x\n    y\n  - z"),
        (":raises Failed: If so.\n:return: The id.", "- Raises `Failed`: If so.\n- Returns: The id."),
        ("Use:\n\n    if a:\n        b\n\n    c\n\nProse.", "Use:\n\n```\nif a:\n    b\n\nc\n```\n\nProse."),
    ],
)
def test_parameters_and_examples_in_a_docstring_become_markdown(docstring: str, markdown: str) -> None:
    assert api_reference.markdown(docstring) == markdown
