"""Use Django's admin in Chromium, as a person would."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import dataclass

from page_screenshots.browser import BrowserTab
from support.waiting import until


@dataclass(frozen=True, slots=True)
class AdminBrowser:
    """Elements are named by CSS selectors."""

    tab: BrowserTab

    def log_in(self, url: str, user: str, password: str) -> None:
        self.tab.open(url)
        self.fill("#id_username", user)
        self.fill("#id_password", password)
        self.follow("#login-form [type=submit]")

    def texts(self, selector: str) -> list[str]:
        texts: list[str] = self.tab.evaluate(f"{_all(selector)}.map(element => element.innerText)")
        return texts

    def fill(self, selector: str, value: str) -> None:
        assert self.tab.evaluate(f"{_all(selector)}[0].value = {json.dumps(value)}") == value

    def click(self, selector: str) -> None:
        visible = f"{_all(selector)}.find(element => element.offsetParent)"
        assert self.tab.evaluate(f"{visible}.click(), true") is True, f"nothing to click: {selector}"

    def follow(self, selector: str) -> None:
        """Click on what leads to another page, and wait for that."""
        self.tab.evaluate("window.left = true")
        self.click(selector)
        until(self._has_arrived)

    def act(self, action: str) -> None:
        """Apply an action to the selected rows."""
        self.fill("select[name=action]", action)
        self.follow("button[name=index]")

    def _has_arrived(self) -> bool:
        with suppress(OSError):  # between two pages
            return self.tab.evaluate("!window.left && document.readyState == 'complete'") is True
        return False


def _all(selector: str) -> str:
    return f"[...document.querySelectorAll({json.dumps(selector)})]"
