"""The watch's page in a real browser: it fits phone and desktop, and renews itself."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from outbox_pipeline.watch.assessment import AssessmentLog
from outbox_pipeline.watch.output.serve import StatusPages, StatusServer
from page_screenshots.browser import BrowserTab, browser_tab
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
