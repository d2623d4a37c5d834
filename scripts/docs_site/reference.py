"""Write the generated parts of the pages in docs/, so that they can be read without the site.

Each part lies between `<!-- generated: NAME -->` and `<!-- end -->`. `make reference` runs this module.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

from docs_site import api_reference, key_table, metric_tables, runbook_pages

DOCS = Path(__file__).parents[2] / "docs"
PARTS: dict[str, Callable[[], str]] = {
    "alerts": runbook_pages.alert_table,
    "api": api_reference.sections,
    "definition": key_table.markdown_table,
    "explanation": lambda: _contents("explanation"),
    "metrics": metric_tables.sections,
    "project": lambda: _contents("project"),
    "reference": lambda: _contents("reference"),
    "verdicts": runbook_pages.verdict_table,
}
_PART = re.compile(r"^(<!-- generated: (\w+) -->\n).*?^(<!-- end -->)", re.M | re.S)


def outdated() -> dict[Path, str]:
    """Return the new text of each page with a generated part that is out of date."""
    pages = {}
    for page in sorted(DOCS.glob("*/*.md")):
        old = page.read_text("utf-8")
        new = _PART.sub(lambda part: f"{part[1]}{PARTS[part[2]]().strip()}\n\n{part[3]}", old)
        if new != old:
            pages[page] = new
    return pages


def _contents(folder: str) -> str:
    """List the pages of a folder: first those that the toctree of its index names, then the others."""
    named = (DOCS / folder / "index.md").read_text("utf-8").splitlines()
    others = sorted(page.stem for page in (DOCS / folder).glob("*.md") if page.stem != "index")
    items = []
    for name in dict.fromkeys([*(line for line in named if line in others), *others]):
        title = re.findall(r"^# (.+)", (DOCS / folder / f"{name}.md").read_text("utf-8"), re.M)[0]
        items.append(f"- [{title}]({name}.md)")
    return "\n".join(items)


if __name__ == "__main__":
    for path, text in outdated().items():
        path.write_text(text, "utf-8")
        print(f"reference: wrote {path.relative_to(DOCS.parent)}")
