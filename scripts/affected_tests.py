"""Print the unit tests that the files changed since a given file's time can affect, for scripts/check.

A test is affected if it imports a changed module, directly or through others. Prints `all` if nothing has
changed, if something other than Python code has changed, or if a file has been removed.
"""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Collection, Mapping
from pathlib import Path

_FROM = re.compile(r"^ *from ([\w.]+) import (\([^)]*\)|.*)", re.MULTILINE)
_PLAIN = re.compile(r"^ *import ([\w.]+)", re.MULTILINE)
_COMMANDS = "outbox_pipeline.cli"  # imports its modules by name, when a command is called


def module_of(path: str) -> str:
    """Return the name under which a file is imported; each top-level folder is a source root."""
    return ".".join(Path(path).with_suffix("").parts[1:]).removesuffix(".__init__")


def imports_of(text: str) -> set[str]:
    """Return every name that a source text may import, with the packages that contain it."""
    names = set(_PLAIN.findall(text))
    names |= {f"{module}.{name}" for module, rest in _FROM.findall(text) for name in re.findall(r"\w+", rest)}
    return {name.rsplit(".", cut)[0] for name in names for cut in range(name.count(".") + 1)}


def affected(sources: Mapping[str, str], changed: Collection[str]) -> set[str]:
    """Return the changed files and all that import one of them. `sources` has the text of each path."""
    imports = {path: imports_of(text) for path, text in sources.items()}
    found, new = set(changed), set(changed)
    while new:
        modules = {module_of(path) for path in new}
        modules |= {_COMMANDS for name in modules if name.startswith(f"{_COMMANDS}.")}
        new = {path for path, names in imports.items() if names & modules} - found
        found |= new
    return found


def main(since: Path) -> str:
    """Return the paths of the affected unit tests, or `all`."""
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    paths = subprocess.run(command, capture_output=True, text=True, check=False).stdout.splitlines()
    if not paths or not all(Path(path).exists() for path in (str(since), *paths)):
        return "all"
    changed = [path for path in paths if Path(path).stat().st_ctime >= since.stat().st_mtime]
    if not changed or any(not path.endswith(".py") or path.endswith("conftest.py") for path in changed):
        return "all"
    sources = {path: Path(path).read_text("utf-8") for path in paths if path.endswith(".py")}
    return " ".join(
        sorted(path for path in affected(sources, changed) if re.match(r"tests/unit/.+/test_", path))
    )


if __name__ == "__main__":
    print(main(Path(sys.argv[1])))
