"""The watch's page in a real browser: it fits phone and desktop, and renews itself."""

from __future__ import annotations

import re
from collections.abc import Iterator
from http import HTTPStatus

import httpx
import pytest

from outbox_connectors.errors import UsageError
from outbox_connectors.shared.service.http_port import Reply
from outbox_pipeline.watch.assessment import AssessmentLog
from outbox_pipeline.watch.output.serve import CombinedPages, StatusPages, StatusServer
from page_screenshots.browser import BrowserTab, browser_tab
from support.admin_browser import AdminBrowser
from support.waiting import until
from support.watch_samples import HEALTHY, later, with_connect
from support.watched_states import crowded, stopped_for, watched, watching

pytestmark = pytest.mark.needs("chromium")

# Every text that leaves its box, overlaps another text of that box, or is too small to read.
UNREADABLE = """[...document.querySelectorAll(".card, header")].flatMap(card => {
  const box = card.getBoundingClientRect(), walker = document.createTreeWalker(card, NodeFilter.SHOW_TEXT);
  const lines = [], range = new Range();
  for (let node; node = walker.nextNode(); ) {
    range.selectNode(node);
    for (const rect of range.getClientRects()) lines.push([node, rect]);
  }
  const overlap = (a, b) =>
    a.left + 1 < b.right && b.left + 1 < a.right && a.top + 1 < b.bottom && b.top + 1 < a.bottom;
  return lines.filter(([node, rect]) =>
    rect.left < box.left || rect.right > Math.min(box.right + 1, innerWidth) || rect.bottom > box.bottom
    || rect.height < 12 || lines.some(([other, next]) => other !== node && overlap(rect, next))
  ).map(([node]) => node.data);
})"""

# The number of elements with a colour in which green dominates.
GREEN = """[...document.querySelectorAll("body *")].filter(element =>
  ["color", "fill", "stroke", "borderTopColor", "backgroundColor"].some(name => {
    const [red, green, blue] = getComputedStyle(element)[name].match(/[\\d.]+/g)?.map(Number) ?? [];
    return green > red + 5 && green > blue + 3;
  })).length"""
TOP_OF = "document.querySelector('%s').getBoundingClientRect().top"


@pytest.fixture(scope="module")
def tab() -> Iterator[BrowserTab]:
    with browser_tab() as opened:
        yield opened


def served(state: AssessmentLog) -> StatusServer:
    return StatusServer(StatusPages(state, lambda: state.counts, 1000.0).reply, "127.0.0.1", 0)


@pytest.mark.parametrize("path", ["", "recent"])
def test_status_page_text_is_readable_at_phone_and_desktop_widths(tab: BrowserTab, path: str) -> None:
    with served(watched(stopped_for(4200, 300, crowded()))) as server:
        tab.open(server.url + path)
        for width in (360, 400, 930, 1280):
            tab.emulate(width, "light")
            assert tab.evaluate(UNREADABLE) == [], width
            assert tab.evaluate("document.documentElement.scrollWidth") == width


def test_status_page_renders_in_light_and_dark_mode(tab: BrowserTab) -> None:
    backgrounds = set()
    with served(watched(stopped_for(600))) as server:
        tab.open(server.url)
        for scheme in ("light", "dark"):
            tab.emulate(400, scheme)
            assert tab.evaluate("document.querySelector('.plot .line').getBoundingClientRect().width") > 100
            backgrounds.add(tab.evaluate("getComputedStyle(document.body).backgroundColor"))
        picture = tab.screenshot()
    assert len(backgrounds) == 2
    assert picture.startswith(b"\x89PNG\r\n")
    assert len(picture) > 15_000  # an empty page is far smaller


@pytest.mark.slow
def test_status_page_refreshes_itself_and_shows_a_notice_when_the_watch_is_down(tab: BrowserTab) -> None:
    samples = iter([HEALTHY, with_connect(later(HEALTHY, 2), state="PAUSED")])
    state = watching(samples.__next__)
    state.step()
    with served(state) as server:
        tab.open(f"{server.url}recent")
        assert tab.evaluate("window.firstTitle = document.title") == "shop (ok): The pipeline is healthy"
        state.step()
        until(
            lambda: tab.evaluate("document.title") == "shop (warning): The connector is paused or stopped",
            "the title",
        )
    assert tab.evaluate("window.firstTitle")
    assert tab.evaluate("document.querySelector('[aria-current=true]').text") == "15 min"
    until(lambda: "The watch is not responding" in tab.evaluate("document.body.innerText"), "the notice")
    assert "connector_stopped" in tab.evaluate("document.body.innerText")
    assert re.fullmatch(r"shop \(outdated\): no status for \d+ s", tab.evaluate("document.title"))


@pytest.mark.slow
def test_the_page_of_a_dead_watch_turns_grey_and_recovers_with_the_next_watch(tab: BrowserTab) -> None:
    state = watched([HEALTHY])
    with served(state) as server:
        tab.open(server.url)
        assert tab.evaluate(GREEN) > 0

    until(lambda: re.search(r"This status is \d+ s old", tab.evaluate("document.body.innerText")))
    assert tab.evaluate(GREEN) == 0
    assert tab.evaluate(f"{TOP_OF % 'header'} >= document.getElementById('notice').offsetHeight")

    with StatusServer(server.reply, "127.0.0.1", server.port):
        until(lambda: tab.evaluate(GREEN) > 0 and "(ok)" in tab.evaluate("document.title"))


@pytest.mark.slow
@pytest.mark.parametrize("path", ["", "pipelines/shop/"])
def test_nothing_stays_green_while_the_watch_is_stuck(tab: BrowserTab, path: str) -> None:
    now = [0.0]
    state = watching(lambda: HEALTHY, lambda: now[0])
    state.step()
    pages = CombinedPages({"shop": StatusPages(state, lambda: state.counts, 45.0)}, {})
    with StatusServer(pages.reply, "127.0.0.1", 0) as server:
        now[0] = 44.0
        tab.open(server.url + path)
        assert tab.evaluate(GREEN) > 0
        assert '"severity": "ok"' in httpx.get(f"{server.url}{path}status.json", trust_env=False).text

        now[0] = 54.0
        until(lambda: "outdated" in tab.evaluate("document.title"))
        assert "no sample for 54 s" in tab.evaluate("document.body.innerText")
        assert tab.evaluate(GREEN) == 0

        answer = httpx.get(f"{server.url}{path}status.json", trust_env=False)
    status = answer.json() if path else answer.json()["pipelines"][0]
    assert (status["severity"], status["age_seconds"], status["last"]["severity"]) == ("unknown", 54, "ok")
    assert answer.status_code == (503 if path else 200)


@pytest.mark.slow
def test_the_pages_work_under_the_path_prefix_of_a_proxy(tab: BrowserTab) -> None:
    state, is_logged_in = watched(stopped_for(600)), [True]
    site = StatusPages(state, lambda: state.counts, 1000.0, "/srv/shop")
    pages = CombinedPages({"shop": site}, {"broken.yaml": UsageError("is empty")}, ["hanging"])

    def proxy(path: str) -> Reply:
        if not (is_logged_in and path.startswith("/ops/outbox/")):
            return Reply(HTTPStatus.OK, "text/html", b"<header>Please log in</header>")
        return pages.reply(path.removeprefix("/ops/outbox"))

    browser = AdminBrowser(tab)
    with StatusServer(proxy, "127.0.0.1", 0) as server:
        tab.open(f"{server.url}ops/outbox/pipelines/shop")
        assert "/srv/shop" in browser.texts(".steps code")
        browser.follow("header p a")
        assert browser.texts(".index b") == ["Not watched", "hanging", "shop"]
        assert browser.texts("h1")[0].startswith("3 pipelines: 1 not watched, 1 unknown, 1 ")
        assert browser.texts(".index em")[0].endswith(" left")
        tab.emulate(360, "light")
        assert tab.evaluate(UNREADABLE) == []

        browser.follow("a[href*=shop]")
        browser.follow("a[href=recent]")
        tab.evaluate("document.querySelector('header').id = 'old'")
        until(lambda: not browser.texts("#old"), "a refresh")
        is_logged_in.clear()
        until(lambda: "(outdated)" in tab.evaluate("document.title"))
        assert "Please log in" not in tab.evaluate("document.body.innerText")
