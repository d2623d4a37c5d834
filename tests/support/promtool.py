"""Let promtool evaluate alert rules on a sequence of scrapes."""

from __future__ import annotations

import json
import os
import re
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from fixtures.tools import PROMTOOL

Scrape = dict[str, str]  # the value of each series
STEP_SECONDS = 10  # between two scrapes, as promtool sees them
PAGE_STEPS = 600 // STEP_SECONDS  # an outage must page within this many scrapes
FIRING = 'ALERTS{alertstate="firing"}'
EVER_PAGED = 'max_over_time(ALERTS{alertstate="firing", severity="critical"}[1d])'


class AlertCase(NamedTuple):
    """At the last scrape, `query` must return exactly `alerts`, each given as NAME or NAME:KEY."""

    name: str
    scrapes: Sequence[Scrape]
    query: str
    alerts: Sequence[str]


def series_of(text: str, instance: str) -> Scrape:
    """Parse the answer of /metrics, and add the label that Prometheus would add."""
    found = re.findall(r"^(\w+){(.*)} ([-\d.e+]+)$", text, re.MULTILINE)
    return {f'{name}{{{labels},instance="{instance}"}}': f"{float(value):f}" for name, labels, value in found}


def assert_alerts(folder: Path, rules: str, cases: Sequence[AlertCase]) -> None:
    """Assert that the rules give the expected result in each case. The files are written to `folder`."""
    tests = [_test_of(case) for case in cases]
    document = {"rule_files": ["rules.yml"], "evaluation_interval": f"{STEP_SECONDS}s", "tests": tests}
    (folder / "rules.yml").write_text(rules)
    (folder / "test.yml").write_text(json.dumps(document))

    done = subprocess.run(
        [str(PROMTOOL), "test", "rules", "test.yml"],
        cwd=folder,
        env={**os.environ, "GOMAXPROCS": "1", "GOGC": "1000"},  # much faster on a busy machine
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, f"{done.stdout}{done.stderr}"


def _test_of(case: AlertCase) -> dict[str, Any]:
    labels = ['{alertname="' + alert.replace(":", '", key="') + '"}' for alert in case.alerts]
    check = {
        "expr": f"group by (alertname, key) ({case.query}) # {case.name}",  # promtool prints only this
        "eval_time": f"{(len(case.scrapes) - 1) * STEP_SECONDS}s",
        "exp_samples": [{"labels": one, "value": 1} for one in labels],
    }
    series = [
        {"series": name, "values": " ".join(scrape.get(name, "stale") for scrape in case.scrapes)}
        for name in {name for scrape in case.scrapes for name in scrape}
    ]
    return {"interval": f"{STEP_SECONDS}s", "input_series": series, "promql_expr_test": [check]}
