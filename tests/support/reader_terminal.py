"""Follow a page as its reader does: save its files, type its commands, compare the output."""

from __future__ import annotations

import os
import re
import signal
import subprocess
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Any

import yaml

from support import pages
from support.waiting import PATIENCE_SECONDS, until


class ReaderTerminal:
    """Keeps variables and folder from one command to the next. It starts in the clone; `home` is its `~`."""

    def __init__(self, home: Path) -> None:
        self._home = home
        self.environ = os.environ | {"PWD": str(pages.ROOT), "XDG_STATE_HOME": str(home)}

    def follow(self, text: str) -> None:
        """Follow the blocks of a text.

        A `python` block is the file that its first line names, `yaml` is a change of outbox.yaml, and
        `text` is the output of the `sh` block before it.
        """
        for block, following in pairwise([*pages.blocks(text), pages.CodeBlock("", "", "")]):
            folder = Path(self.environ["PWD"])
            if block.language == "python":
                (folder / block.text.split()[1]).write_text(block.text, "utf-8")
            elif block.language == "yaml":
                file = folder / "outbox.yaml"
                changed = _merged(yaml.safe_load(file.read_bytes()), yaml.safe_load(block.text))
                file.write_text(yaml.safe_dump(changed), "utf-8")
            elif block.language == "sh" and not block.mark.startswith("not executed"):
                expected = following.text if following.language == "text" else ""
                last_line = expected.rstrip().rpartition("\n")[2]
                output = "".join(self.run(command, last_line) for command in block.commands())
                assert _shows(output, expected), f"expected:\n{expected}\nprinted:\n{output}"

    def run(self, command: str, expected: str = "") -> str:
        """Run a command and return its output; if its comment says so, press Ctrl-C at `expected`."""
        log, variables = self._home / "output", self._home / "variables"
        typed = command.replace("~/", f"{self._home}/")
        script = f"trap : INT\n{typed}\ncode=$?; env -0 >'{variables}'; exit $code"
        with (
            log.open("wb") as output,
            subprocess.Popen(
                ["bash", "-c", script],
                cwd=self.environ["PWD"],
                env=self.environ,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                process_group=0,
            ) as shell,
        ):
            try:
                if command.endswith("Ctrl-C"):
                    until(
                        lambda: shell.poll() is not None or _shows(log.read_text("utf-8"), expected), command
                    )
                    os.killpg(shell.pid, signal.SIGINT)
                code = shell.wait(2 * PATIENCE_SECONDS)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(shell.pid, signal.SIGKILL)
                print(f"$ {command}\n{log.read_text('utf-8')}", flush=True)
        assert code == int(command.partition("# exits ")[2][:1] or 0), command
        self.environ = dict(entry.split("=", 1) for entry in variables.read_text("utf-8").split("\0")[:-1])
        return log.read_text("utf-8")


def _shows(output: str, expected: str) -> bool:
    """Return whether the expected lines appear in order; `...` matches any text within a line."""
    lines = [
        ".*".join(re.escape(part.strip()) for part in line.split("...")) for line in expected.splitlines()
    ]
    return re.search("(?s:.*)".join(lines), output) is not None


def _merged(old: Any, new: Any) -> Any:
    if not (isinstance(old, dict) and isinstance(new, dict)):
        return new
    return old | {key: _merged(old.get(key), value) for key, value in new.items()}
