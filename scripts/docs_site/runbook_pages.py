"""The package's runbooks as pages of the site, and the tables that lead to them."""

from __future__ import annotations

import re
import shutil
from functools import cache
from pathlib import Path
from typing import Any

import yaml

from outbox_pipeline.watch.output import runbook
from outbox_pipeline.watch.rules import declared

OBSERVABILITY = Path(__file__).parents[2] / "pipeline" / "observability"
NOT_IN_SIDEBAR = "---\norphan: true\n---\n"  # they are too many; the tables lead to them


@cache
def alert_rules() -> dict[str, dict[str, Any]]:
    """Return the alert rules of the example pipeline by name."""
    return {
        rule["alert"]: rule
        for path in sorted(OBSERVABILITY.glob("alerts*.yml"))
        if not path.stem.endswith("_test")
        for group in yaml.safe_load(path.read_text("utf-8"))["groups"]
        for rule in group["rules"]
        if "alert" in rule
    }


def write(folder: Path) -> None:
    """Replace the subfolders `alerts` and `verdicts` with one page for each runbook."""
    for kind in ("alerts", "verdicts"):
        shutil.rmtree(folder / kind, ignore_errors=True)
        (folder / kind).mkdir()
    for name in runbook.names():
        (folder / _path(name)).write_text(NOT_IN_SIDEBAR + _page(name), "utf-8")


def verdict_table() -> str:
    """Return a table of all verdicts."""
    rows = [f"| `{key}` | {runbook.summary(key)} |" for key in declared()]
    return "\n".join(["| verdict | meaning |", "|---|---|", *rows])


def alert_table() -> str:
    """Return a table of all alerts."""
    rows = [
        f"| `{name}` | {rule['labels']['severity']} | {rule.get('for', '0m')} | {runbook.summary(name)} |"
        for name, rule in alert_rules().items()
    ]
    return "\n".join(["| alert | severity | after | meaning |", "|---|---|---|---|", *rows])


def with_links(text: str, *, except_to: str = "") -> str:
    """Link the names of runbooks that are in backticks."""
    names = "|".join(name for name in runbook.names() if name != except_to)
    pattern = rf"`(?:outboxctl runbook )?({names})`"
    return re.sub(pattern, lambda found: f"[{found[0]}](/runbooks/{_path(found[1])})", text)


def _page(name: str) -> str:
    """Link the runbooks and pages that a runbook names, and add the rule of an alert."""
    text = with_links(runbook.read(name), except_to=name)
    text = re.sub(r"`docs/(\S+\.md)`", r"[](/\1)", text)
    if rule := alert_rules().get(name):
        # Pygments rejects the colons in the name of a recording rule.
        language = "text" if ":" in rule["expr"] else "promql"
        text += f"\n## The rule\n\nFor the example pipeline `shop`:\n\n```{language}\n{rule['expr']}\n```\n"
    return text


def _path(name: str) -> str:
    return f"{'alerts' if name in alert_rules() else 'verdicts'}/{name}.md"
