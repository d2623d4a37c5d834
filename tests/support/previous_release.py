"""The source of the release from which an upgrade is tested. It is read from the repository's history."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from local_stack.layout import REPOSITORY

BEFORE_THE_FIRST_TAG = "63d29d0d"
SOURCE_ROOTS = ("connectors", "consumers", "pipeline")
_RELEASE_TAG = re.compile(r"v\d+\.\d+\.\d+")


def extract(folder: Path, revision: str = "") -> list[Path]:
    """Copy the source roots of a revision, by default the previous release, into `folder`.

    Returns their paths. Skips the test in a source archive or a shallow clone, which lack the history.
    """
    if _git("cat-file", "-e", BEFORE_THE_FIRST_TAG).returncode != 0:
        pytest.skip("needs the repository's history")

    tags = _git("tag", "--merged=HEAD", "--no-contains=HEAD", "--sort=-version:refname").stdout.decode()
    revision = revision or next(filter(_RELEASE_TAG.fullmatch, tags.split()), BEFORE_THE_FIRST_TAG)
    archive = _git("archive", revision, *SOURCE_ROOTS).stdout
    subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
    return [folder / root for root in SOURCE_ROOTS]


def _git(*arguments: str) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(["git", *arguments], cwd=REPOSITORY, capture_output=True, check=False)
