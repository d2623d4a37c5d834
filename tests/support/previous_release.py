"""The source of the releases from which upgrades are tested. It is read from the repository's history."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from local_stack.layout import REPOSITORY

FORMATS = {1: "63d29d0d", 2: "cfcc4ee7", 3: "1f70836b"}  # the commit that stands for each stored format
SOURCE_ROOTS = ("connectors", "consumers", "pipeline")


def extract(folder: Path, revision: str) -> list[Path]:
    """Copy the source roots of a revision into `folder`.

    Returns their paths. Skips the test in a source archive or a shallow clone, which lack the history.
    """
    if _git("cat-file", "-e", revision).returncode != 0:
        pytest.skip("needs the repository's history")

    archive = _git("archive", revision, *SOURCE_ROOTS).stdout
    subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
    return [folder / root for root in SOURCE_ROOTS]


def _git(*arguments: str) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(["git", *arguments], cwd=REPOSITORY, capture_output=True, check=False)
