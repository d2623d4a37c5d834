"""The Sphinx extension that docs/conf.py loads."""

from __future__ import annotations

import inspect
import pkgutil
import re
from pathlib import Path

from sphinx import addnodes
from sphinx.application import Sphinx
from sphinx.pycode import ModuleAnalyzer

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
    app.connect("source-read", _highlight_as_postgresql)
    app.connect("autodoc-process-docstring", _mark_examples)
    app.connect("builder-inited", _hide_overloads_of_add)
    app.connect("object-description-transform", _mark_coroutines)


def _highlight_as_postgresql(_app: Sphinx, _page: str, source: list[str]) -> None:
    """Highlight `sql` blocks in PostgreSQL's dialect. The lexer for standard SQL fails on dollar quotes."""
    source[0] = source[0].replace("```sql\n", "```postgresql\n")


def _hide_overloads_of_add(app: Sphinx) -> None:
    """Show the function's own signature, which names the fields that its overloads have as `**fields`."""
    analyzer = ModuleAnalyzer.for_module("outbox_pipeline.outbox")
    analyzer.analyze()
    for name in ("add", "add_async"):
        del analyzer.overloads[name]


def _mark_coroutines(app: Sphinx, domain: str, kind: str, content: addnodes.desc_content) -> None:
    """Write `async` before a coroutine function that has a decorator, through which autodoc does not look."""
    if domain != "py" or kind not in ("function", "method"):
        return
    for signature in content.parent.findall(addnodes.desc_signature):
        function = inspect.unwrap(pkgutil.resolve_name(f"{signature['module']}:{signature['fullname']}"))
        if inspect.iscoroutinefunction(function) and not signature.astext().startswith("async "):
            keyword = addnodes.desc_sig_keyword("", "async")
            signature.insert(0, addnodes.desc_annotation("", "", keyword, addnodes.desc_sig_space()))


def _expand_comments(app: Sphinx, page: str, source: list[str]) -> None:
    source[0] = re.sub(r"<!-- generated: (\S+) -->", lambda found: GENERATED[found[1]](), source[0])


def _mark_examples(
    app: Sphinx, kind: str, name: str, member: object, options: object, lines: list[str]
) -> None:
    """Turn the indented paragraphs of a docstring into literal blocks, as Markdown would."""
    text = re.sub(r"^(\S.*\n\n)(?= {4})", r"\1::\n\n", "\n".join(lines), flags=re.M)
    lines[:] = text.split("\n")
