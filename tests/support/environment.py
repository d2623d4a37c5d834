"""The environment in which tests run: the same whatever shell started them.

Only listed variables are kept, so one that nobody thought of cannot reach a test either.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[2]
SUITES_OWN: Final = re.compile(r"OUTBOX_(TEST_\w+|LONG|SEED|FUZZ_SECONDS|STACK_JAVA_FLAGS)|PYTEST_\w+")
# Where programs and certificate authorities are found.
MACHINES_OWN: Final = re.compile(
    r"USER|LOGNAME|TMPDIR|JAVA_HOME|MAVEN_\w+|PYENV_ROOT|DOCKER_\w+|LD_LIBRARY_PATH|SSL_CERT_(FILE|DIR)"
)
FOR_DOWNLOADS: Final = re.compile(r"HOME|(?i:\w+_PROXY)|(PIP|CONDA|MAMBA)_\w+|\w+_CA_BUNDLE")
DOWNLOADS: Final = "OUTBOX_TEST_DOWNLOADS"


def hermetic(caller: Mapping[str, str], home: Path) -> dict[str, str]:
    """Return the environment for tests. `home` is an empty folder."""
    callers_home = Path(caller.get("HOME", home))
    programs = caller.get("PATH", os.defpath).split(os.pathsep)
    return {
        "PYENV_ROOT": str(callers_home / ".pyenv"),
        "DOCKER_CONFIG": str(callers_home / ".docker"),
        DOWNLOADS: json.dumps(_matching(FOR_DOWNLOADS, caller)),
        **_matching(SUITES_OWN, caller),
        **_matching(MACHINES_OWN, caller),
        "PATH": os.pathsep.join(one for one in programs if not Path(one, "../pyvenv.cfg").exists()),
        "HOME": str(home),
        "TZ": "UTC",
        "LANG": "C.UTF-8",
        # The clone may belong to another user, which the caller's own configuration of git allows.
        "GIT_CONFIG_COUNT": "1",
        "GIT_CONFIG_KEY_0": "safe.directory",
        "GIT_CONFIG_VALUE_0": str(ROOT),
        # A test that names no server must find none: not the machine's PostgreSQL, not the demo's stack.
        "PGHOST": str(home),
        "OUTBOX_STACK": "test-unnamed",
    }


def for_downloads() -> dict[str, str]:
    """Return the environment for a package manager: that of tests, with the caller's home and proxies."""
    return {**os.environ, **json.loads(os.environ[DOWNLOADS])}


def _matching(names: re.Pattern[str], environ: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environ.items() if names.fullmatch(name)}
