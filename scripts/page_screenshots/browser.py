"""Control a headless Chromium through the DevTools protocol. It can reach only 127.0.0.1."""

from __future__ import annotations

import base64
import json
import os
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser")
ANSWER_SECONDS = 120
FLAGS = (
    "--headless",
    "--disable-gpu",
    "--hide-scrollbars",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--remote-debugging-pipe",
)
# "off" is for a machine that denies Chromium the user namespaces of its sandbox, as GitHub's runners do.
SANDBOX_VARIABLE = "OUTBOX_TEST_BROWSER_SANDBOX"


class BrowserTab:
    """One tab. Its methods raise OSError if Chromium does not answer or refuses."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection, self._received = connection, b""
        self._unread: list[dict[str, Any]] = []
        self._session: dict[str, str] = {}
        target = self.call("Target.createTarget", url="about:blank")
        self._session = self.call("Target.attachToTarget", flatten=True, **target)
        self.call("Page.enable")

    def open(self, url: str) -> None:
        """Load a page and wait for it."""
        self._unread.clear()
        if error := self.call("Page.navigate", url=url).get("errorText"):
            raise OSError(f"{url}: {error}")
        self._wait_for(lambda message: message.get("method") == "Page.frameNavigated")
        while self.evaluate("document.readyState") != "complete":
            self._wait_for(lambda message: message.get("method") == "Page.loadEventFired")

    def emulate(self, width: int, scheme: str) -> None:
        """Set the width of the window, and `light` or `dark`."""
        self.call(
            "Emulation.setDeviceMetricsOverride", width=width, height=600, deviceScaleFactor=1.5, mobile=False
        )
        self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])

    def evaluate(self, expression: str) -> Any:
        """Return the value of a JavaScript expression."""
        return self.call("Runtime.evaluate", expression=expression, returnByValue=True)["result"].get("value")

    def screenshot(self) -> bytes:
        """Return the whole page as PNG."""
        return base64.b64decode(self.call("Page.captureScreenshot", captureBeyondViewport=True)["data"])

    def call(self, method: str, **parameters: object) -> Any:
        """Call a method of the protocol and return its result."""
        request = {"id": 1, "method": method, "params": parameters, **self._session}
        self._connection.sendall(json.dumps(request).encode() + b"\0")
        answer = self._wait_for(lambda message: "id" in message)
        if "error" in answer:
            raise OSError(f"{method}: {answer['error']['message']}")
        return answer["result"]

    def _wait_for(self, wanted: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
        while (found := next(filter(wanted, self._unread), None)) is None:
            if not (chunk := self._connection.recv(1 << 20)):
                raise OSError("Chromium has exited")
            *messages, self._received = (self._received + chunk).split(b"\0")
            self._unread += map(json.loads, messages)
        self._unread.remove(found)
        return found


@contextmanager
def browser_tab() -> Iterator[BrowserTab]:
    """Start Chromium with an empty profile, and end it afterwards. Raises OSError if it does not start."""
    if CHROMIUM is None:
        raise OSError("chromium is not on the PATH; install it (Debian: chromium)")

    flags = list(FLAGS)
    if os.geteuid() == 0 or os.environ.get(SANDBOX_VARIABLE) == "off":  # Chromium has no sandbox for root
        flags.append("--no-sandbox")

    ours, theirs = socket.socketpair()
    ours.settimeout(ANSWER_SECONDS)
    with ours, tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        # Chromium reads the protocol from descriptor 3 and answers on 4.
        command = ["sh", "-c", 'exec "$@" 3<&0 4<&0', "sh", CHROMIUM, *flags, f"--user-data-dir={profile}"]
        log = Path(profile, "stderr.log")
        with theirs, log.open("wb") as stderr:
            process = subprocess.Popen(command, stdin=theirs.fileno(), stderr=stderr)
        try:
            yield _open_first_tab(ours, log)
        finally:
            process.kill()
            process.wait()


def _open_first_tab(connection: socket.socket, log: Path) -> BrowserTab:
    try:
        return BrowserTab(connection)
    except OSError as error:
        reason = log.read_text("utf-8", "replace").strip() or str(error)
        if "sandbox" in reason:
            reason += f"\nTo run it without its sandbox, set {SANDBOX_VARIABLE}=off."
        raise OSError(f"Chromium did not start: {reason}") from error
