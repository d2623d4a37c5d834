"""The Sphinx extension that docs/conf.py loads."""

from __future__ import annotations

import re
from pathlib import Path

from sphinx.application import Sphinx

from docs_site import command_help, guide_groups, metric_tables, runbook_pages
from outbox_connectors.definition_file import key_reference

# What replaces `<!-- generated: NAME -->` on a page.
GENERATED = {
    "alerts": runbook_pages.alert_table,
    "commands": command_help.sections,
    "definition": key_reference.markdown_table,
    "guides": guide_groups.toctrees,
    "metrics": metric_tables.sections,
    "verdicts": runbook_pages.verdict_table,
}


def setup(app: Sphinx) -> None:
    """Register the extension."""
    app.connect("builder-inited", lambda app: runbook_pages.write(Path(app.srcdir, "runbooks")))
    app.connect("source-read", _expand_comments)
    app.connect("autodoc-process-docstring", _mark_examples)


def _expand_comments(app: Sphinx, page: str, source: list[str]) -> None:
    source[0] = re.sub(r"<!-- generated: (\S+) -->", lambda found: GENERATED[found[1]](), source[0])


def _mark_examples(
    app: Sphinx, kind: str, name: str, member: object, options: object, lines: list[str]
) -> None:
    """Turn the indented paragraphs of a docstring into literal blocks, as Markdown would."""
    text = re.sub(r"^(\S.*\n\n)(?= {4})", r"\1::\n\n", "\n".join(lines), flags=re.M)
    lines[:] = text.split("\n")
