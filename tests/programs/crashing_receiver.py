"""Serve the Flask example on the socket that is stdin; with `crash`, die between commit and answer."""

from __future__ import annotations

import runpy
import signal
import sys
from pathlib import Path

from werkzeug.serving import make_server

if __name__ == "__main__":
    app = runpy.run_path(str(Path(__file__).parents[2] / "examples" / "webhook_receiver.py"))["app"]
    if "crash" in sys.argv:
        app.after_request(lambda response: signal.raise_signal(signal.SIGKILL))
    make_server("127.0.0.1", 0, app, fd=sys.stdin.fileno()).serve_forever()
