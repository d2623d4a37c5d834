"""Run the demo's pipeline on a stack of its own, cause two faults, and take screenshots of each state."""

from __future__ import annotations

import argparse
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import requests

from demo_run.stacks import ROOT, DemoFailure, LocalStack
from page_screenshots.browser import BrowserTab, browser_tab

STACK = "screenshots"
SLOT_LIMIT = "max_slot_wal_keep_size=48MB"  # so small that a stopped connector is critical within minutes
DESKTOP, PHONE = 1280, 400
VERDICT_SECONDS = 300


def main() -> int:
    """Take the screenshots. Returns 1 if a state was not reached."""
    parser = argparse.ArgumentParser(prog="scripts/screenshots", description=__doc__)
    parser.add_argument("--to", type=Path, default=ROOT / "docs" / "images", help="default: docs/images")
    parser.add_argument("--port", type=int, default=9188, help="of the watch (default: 9188)")
    parser.add_argument("--all-phone", action="store_true", help="take every state at a phone's width too")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    address = f"127.0.0.1:{options.port}"
    try:
        options.to.mkdir(parents=True, exist_ok=True)
        with browser_tab() as tab, _pipeline(address) as stack:
            for state in _states(stack, f"http://{address}/status.json"):
                tab.open(f"http://{address}/recent")
                _save(tab, DESKTOP, options.to / f"watch-{state}")
                if state == "critical" or options.all_phone:
                    _save(tab, PHONE, options.to / f"watch-{state}-phone")
    except (DemoFailure, OSError, KeyboardInterrupt) as error:
        print(f"screenshots: {str(error) or 'interrupted'}", file=sys.stderr)
        return 1
    return 0


@contextmanager
def _pipeline(address: str) -> Iterator[LocalStack]:
    """Run servers, watch, billing and shop; remove them afterwards."""
    stack = LocalStack(STACK, watch_options=("--serve", address, "--no-history", "--no-maintenance"))
    with ExitStack() as cleanup:
        cleanup.callback(stack.control, "reset")
        cleanup.callback(stack.stop_applications)
        stack.control("up", "--set", SLOT_LIMIT)
        stack.up()
        stack.provision()
        stack.start_billing()
        cleanup.enter_context(_shop(stack, orders_per_second=120))
        yield stack


@contextmanager
def _shop(stack: LocalStack, orders_per_second: int) -> Iterator[None]:
    with stack.start_shop("--batch", "20", "--rate", str(orders_per_second / 20)) as shop:
        try:
            yield
        finally:
            shop.terminate()


def _states(stack: LocalStack, status_url: str) -> Iterator[str]:
    """Bring about each state and yield its name. The pauses give the charts something to show."""
    time.sleep(70)
    with _shop(stack, orders_per_second=100):
        time.sleep(40)
    time.sleep(50)
    _wait_for(status_url, "ok", "healthy")
    yield "healthy"
    stack.kill_billing()
    _wait_for(status_url, "warning", "group_stopped")
    yield "warning"
    stack.start_billing()
    _wait_for(status_url, "ok", "healthy")
    stack.outboxctl("connectors", "stop")
    with _shop(stack, orders_per_second=160):
        time.sleep(100)
        _wait_for(status_url, "critical", "connector_stopped")
        yield "critical"


def _wait_for(status_url: str, severity: str, verdict: str) -> None:
    for _ in range(VERDICT_SECONDS):
        status = requests.get(status_url, timeout=30).json()
        if (status.get("severity"), status["verdict"]) == (severity, verdict):
            return
        time.sleep(1)
    raise DemoFailure(f"the watch says {status['verdict']} instead of {severity} {verdict}")


def _save(tab: BrowserTab, width: int, stem: Path) -> None:
    for scheme in ("light", "dark"):
        tab.emulate(width, scheme)
        file = Path(f"{stem}-{scheme}.png")
        file.write_bytes(tab.screenshot())
        print(file, flush=True)


if __name__ == "__main__":
    sys.exit(main())
