"""The generated parts of the reference are current, and readable as plain Markdown."""

from __future__ import annotations

import re

import pytest

from docs_site import api_reference, reference
from support import pages


def test_generated_reference_documentation_is_up_to_date() -> None:
    outdated = [str(page.relative_to(pages.ROOT)) for page in reference.outdated()]
    assert not outdated, f"run `make reference` to update {', '.join(outdated)}"


def test_each_generated_documentation_section_appears_once_between_start_and_end_markers() -> None:
    part = re.compile(r"^<!-- generated: (\w+) -->\n.+?^<!-- end -->", re.M | re.S)
    marked = [name for page in pages.SITE for name in part.findall(page.read_text("utf-8"))]
    assert sorted(marked) == sorted(reference.PARTS)


def test_api_reference_contains_no_leftover_sphinx_markup_or_python_reprs() -> None:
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
def test_api_reference_generator_converts_docstring_parameters_and_examples_to_markdown(
    docstring: str, markdown: str
) -> None:
    assert api_reference.markdown(docstring) == markdown
