"""One pipeline, as each earlier release (`old`) and as this one (`new`) operates it."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from support import previous_release
from support.harness import Pipeline
from upgrades.deployment import Deployment


@pytest.fixture(scope="module", params=previous_release.FORMATS, ids="format {}".format)
def previous_packages(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    return previous_release.extract(
        tmp_path_factory.mktemp("previous"), previous_release.FORMATS[request.param]
    )


@pytest.fixture
def new(own_pipeline: Pipeline) -> Deployment:
    return Deployment.of(own_pipeline)


@pytest.fixture
def old(new: Deployment, previous_packages: list[Path]) -> Deployment:
    old = new.with_variables(PYTHONPATH=os.pathsep.join(map(str, previous_packages)))
    imported = old.shell("python -c 'import outbox_consumers as c; print(c.__file__)'")
    assert str(previous_packages[0].parent) in imported
    return old
