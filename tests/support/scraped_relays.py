"""Scrape real relays, and let promtool evaluate the printed alert rules on what they served."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import requests

from fixtures.relay import Relayed
from support.free_port import free_port
from support.harness import overlaid
from support.promtool import EVER_PAGED, FIRING, PAGE_STEPS, AlertCase, Scrape, assert_alerts, series_of
from support.waiting import PATIENCE_SECONDS, until

STEPS = 240  # longer than the `for` of any alert of a relay
SCRAPE_SECONDS = 2.0  # between two real scrapes


@dataclass(slots=True)
class ScrapedRelays:
    """The relays of one outbox, by port."""

    relayed: Relayed
    processes: dict[int, subprocess.Popen[str]] = field(default_factory=dict)
    scrapes: list[Scrape] = field(default_factory=list)

    def start(self, **sections: Mapping[str, Any]) -> int:
        """Start a relay with these changes to the definition, and return its port."""
        port = free_port()
        path = self.relayed.path.with_name(f"{port}.yaml")
        path.write_text(json.dumps(overlaid(self.relayed.site.document, sections)))
        changed = replace(self.relayed, path=path)
        self.processes[port] = changed.start("--listen", f"127.0.0.1:{port}", log=path.with_suffix(".log"))
        return port

    def stop(self, port: int) -> None:
        self.processes[port].terminate()
        assert self.processes[port].wait(PATIENCE_SECONDS) == 0
        self.scrape()

    def scrape(self) -> dict[int, dict[str, float]]:
        """Record one scrape, and return each relay's values by their names without the prefix."""
        values: dict[int, dict[str, float]] = {port: {} for port in self.processes}
        self.scrapes.append({})
        for port in self.processes:
            try:
                text = requests.get(f"http://127.0.0.1:{port}/metrics", timeout=PATIENCE_SECONDS).text
            except requests.ConnectionError:
                continue
            self.scrapes[-1] |= series_of(text, str(port))
            for name, value in re.findall(r"^outbox_relay_(\w+){.*} (\S+)$", text, re.MULTILINE):
                values[port][name] = float(value)
        return values

    def await_that(self, port: int, condition: Callable[[dict[str, float]], object], what: str) -> None:
        until(lambda: condition(self.scrape()[port]), what, pause_seconds=SCRAPE_SECONDS)

    def await_values(self, port: int, **wanted: float | None) -> None:
        """Scrape until the relay serves these values. None stands for a metric that is not served."""
        self.await_that(port, lambda got: {name: got.get(name) for name in wanted} == wanted, str(wanted))

    def assert_firing(self, *alerts: str) -> None:
        """Assert that exactly these alerts, each NAME or NAME:KEY, fire if the last scrape stays as it is."""
        self._evaluate(self.scrapes + self.scrapes[-1:] * STEPS, FIRING, alerts)

    def assert_never_firing(self) -> None:
        """Assert that no alert fires at any time if everything that was scraped keeps repeating."""
        scrapes = self.scrapes * (STEPS // len(self.scrapes) + 1)
        self._evaluate(scrapes, 'max_over_time(ALERTS{alertstate="firing"}[1d])', ())

    def assert_pages_when_repeated(self, *alerts: str) -> None:
        """Assert that exactly these critical alerts fire within ten minutes if the scrapes keep repeating."""
        scrapes = (self.scrapes * PAGE_STEPS)[:PAGE_STEPS]
        self._evaluate(scrapes, EVER_PAGED, alerts)

    def _evaluate(self, scrapes: Sequence[Scrape], query: str, alerts: Sequence[str]) -> None:
        rules = self.relayed.run("alerts").out
        assert_alerts(self.relayed.path.parent, rules, [AlertCase("relays", scrapes, query, alerts)])
