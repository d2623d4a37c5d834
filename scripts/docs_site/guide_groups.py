"""The groups of guides in the site's navigation, read from the list that readers see."""

from __future__ import annotations

import posixpath
import re
from pathlib import Path

INDEX = Path(__file__).parents[2] / "docs" / "how-to" / "index.md"


def groups() -> dict[str, list[str]]:
    """Return for each heading of the index the pages that begin its list items, such as "tutorial"."""
    pages_by_heading = {}
    for section in INDEX.read_text("utf-8").split("\n## ")[1:]:
        heading, _, text = section.partition("\n")
        targets = re.findall(r"^- \[[^\]]+\]\((\S+?)\.md\)", text, re.M)
        pages_by_heading[heading] = [posixpath.normpath(f"how-to/{target}") for target in targets]
    return pages_by_heading


def toctrees() -> str:
    """Return one hidden table of contents for each group, for the site's front page."""
    return "\n\n".join(
        "\n".join(["```{toctree}", ":hidden:", f":caption: {heading}", "", *pages, "```"])
        for heading, pages in groups().items()
    )
