"""The Sphinx extension that docs/conf.py loads."""

from __future__ import annotations

import re
from pathlib import Path

from sphinx.application import Sphinx

from docs_site import command_help, guide_groups, runbook_pages

# What replaces `<!-- on the site: NAME -->` on a page.
ON_THE_SITE = {"commands": command_help.sections, "guides": guide_groups.toctrees}


def setup(app: Sphinx) -> None:
    """Register the extension."""
    app.connect("builder-inited", lambda app: runbook_pages.write(Path(app.srcdir, "runbooks")))
    app.connect("source-read", _expand_comments)
    app.connect("source-read", _highlight_as_postgresql)
    app.connect("source-read", _link_runbooks)


def _expand_comments(_app: Sphinx, _page: str, source: list[str]) -> None:
    source[0] = re.sub(r"<!-- on the site: (\w+) -->", lambda found: ON_THE_SITE[found[1]](), source[0])


def _highlight_as_postgresql(_app: Sphinx, _page: str, source: list[str]) -> None:
    """Highlight `sql` blocks in PostgreSQL's dialect. The lexer for standard SQL fails on dollar quotes."""
    source[0] = source[0].replace("```sql\n", "```postgresql\n")


def _link_runbooks(_app: Sphinx, page: str, source: list[str]) -> None:
    if page in ("reference/alerts", "reference/verdicts"):
        source[0] = runbook_pages.with_links(source[0])
