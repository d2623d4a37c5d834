"""Read the documentation, so that tests run what it says. docs/project/documentation.md has the marks."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path
from textwrap import dedent
from typing import Any

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
READMES = [ROOT / folder / "README.md" for folder in (".", "pipeline", "connectors", "consumers")]
SITE = sorted([*DOCS.glob("*.md"), *DOCS.glob("*/*.md"), *DOCS.glob("how-to/*/*.md")])
RUNBOOKS = sorted((ROOT / "pipeline/outbox_pipeline/watch/output/runbooks").glob("*.md"))
ALL = [*READMES, *SITE, *RUNBOOKS]

_REFERENCE = re.compile(r"(?<![\w/])docs/[\w/-]+\.md(?:#[\w-]+)?")
_BLOCK = re.compile(
    r"(?:<!-- ((?:tested by|not executed:) [^\n]+) -->\n+)?^ *```(\S*)[^\n]*\n(.*?)^ *```$", re.M | re.S
)


@dataclass(frozen=True, slots=True)
class CodeBlock:
    """A fenced block. Its `mark` is "tested by FILE", "not executed: REASON" or empty."""

    language: str
    text: str
    mark: str

    def commands(self) -> list[str]:
        """Return the command lines, with continued lines joined."""
        lines = re.sub(r"\\\n\s*", " ", self.text).splitlines()
        return [line for line in lines if line.strip() and not line.startswith("#")]


def read(page: str) -> str:
    """Return the text of a page such as "how-to/consume/consume"."""
    return (DOCS / f"{page}.md").read_text("utf-8")


def references_in(*folders: Path) -> set[str]:
    """Return the pages, with their anchors, that the files in the folders refer to."""
    files = [path for folder in folders for path in folder.rglob("*.*") if path.suffix != ".pyc"]
    found = {reference for path in files for reference in _REFERENCE.findall(path.read_text("utf-8"))}
    return found - {"docs/PAGE.md"}  # the placeholder in --help


def blocks(text: str) -> list[CodeBlock]:
    """Return the fenced blocks of a text, in order."""
    of_page = re.search(r"<!-- page (tested by \S+) -->", text)
    return [
        CodeBlock(language, dedent(body), mark or (of_page[1] if of_page else ""))
        for mark, language, body in _BLOCK.findall(text)
    ]


def code(page: str, language: str) -> list[str]:
    """Return the content of a page's blocks in one language."""
    return [block.text for block in blocks(read(page)) if block.language == language]


def example(page: str, heading: str, **given: object) -> dict[str, Any]:
    """Run the first block below a heading, with `given` as its globals; return the names that it defines."""
    names = dict(given)
    exec(blocks(read(page).split(f"# {heading}\n")[1])[0].text, names)
    return names
