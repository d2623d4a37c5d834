"""Read the pages under `docs/`, which messages refer to and `outboxctl runbook` prints."""

from __future__ import annotations

import posixpath
import re
from pathlib import Path
from typing import Final

from outbox_connectors.errors import UsageError

_PACKAGE: Final = Path(__file__).parents[1]
# The wheel has the pages in the package (see pyproject.toml). An editable install reads those of the clone.
_ROOT: Final = _PACKAGE if (_PACKAGE / "docs").is_dir() else _PACKAGE.parents[1]

# The other patterns match code blocks first, because a line of code can look like a heading or a link.
_CODE: Final = r"^ *```(?s:.*?)^ *```$"
_HEADING: Final = re.compile(rf"{_CODE}|^(?P<level>#+) (?P<title>.+)", re.M)
_LINK: Final = re.compile(rf"{_CODE}|`[^`]+`|\]\((?!\w+:)(?P<path>[^)#\s]*)(?P<anchor>[^)\s]*)\)", re.M)
_FOR_SITE_OR_TESTS: Final = re.compile(r"^(?:```\{(?s:.*?)^```| *<!--.*-->)\n+", re.M)


def paths() -> list[str]:
    """List the paths of all pages, such as `docs/how-to/operate/recover.md`: front pages and guides first."""
    patterns = ("docs/*.md", "docs/how-to/*/*.md", "docs/*/*.md")
    return [file.relative_to(_ROOT).as_posix() for one in patterns for file in sorted(_ROOT.glob(one))]


def name_of(path: str) -> str:
    """Return the name of a page, which is its path without folders and without `.md`."""
    return posixpath.basename(path).removesuffix(".md")


def find(reference: str, anchor: str = "") -> str | None:
    """Return the path of the page with the name in `reference`, in whichever folder it is.

    If several pages have that name, the folders in `reference` decide, and then the `anchor`.
    """
    folders = set(reference.split("/")[:-1])

    def fit(path: str) -> tuple[int, bool]:
        has_section = _section((_ROOT / path).read_text("utf-8"), anchor) is not None
        return len(folders.intersection(path.split("/"))), has_section

    return max((path for path in paths() if name_of(path) == name_of(reference)), key=fit, default=None)


def read(path: str, anchor: str = "") -> str:
    """Return the Markdown of one of the `paths`, or only its section with the `anchor`.

    Each link is rewritten to a path from `docs/`. Raises UsageError if there is no such section.
    """
    text = _FOR_SITE_OR_TESTS.sub("", (_ROOT / path).read_text("utf-8"))
    text = _LINK.sub(lambda link: _from_root(link, path), text)
    section = _section(text, anchor) if anchor else text
    if section is None:
        raise UsageError(f"{path} has no section {anchor!r}", remedy="omit the anchor to read the whole page")
    return section.rstrip() + "\n"


def _from_root(link: re.Match[str], page: str) -> str:
    if link["path"] is None:
        return link[0]
    path = posixpath.join(posixpath.dirname(page), link["path"]) if link["path"] else page
    return f"]({posixpath.normpath(path)}{link['anchor']})"


def _section(text: str, anchor: str) -> str | None:
    """Return a section with its subsections. Anchors are formed as on GitHub and on the site."""
    headings = (found for found in _HEADING.finditer(text) if found["title"])
    for heading in headings:
        if re.sub(r"[^\w -]", "", heading["title"].lower()).replace(" ", "-") == anchor:
            ends = (later.start() for later in headings if len(later["level"]) <= len(heading["level"]))
            return text[heading.start() : next(ends, None)]
    return None
