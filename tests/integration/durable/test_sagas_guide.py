"""The saga of docs/how-to/consume/sagas.md passes the test that the page shows."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from outbox_pipeline.frameworks import ddl
from support import pages
from support.harness import Site


@pytest.mark.slow
def test_the_test_of_the_guide_passes(site: Site, tmp_path: Path) -> None:
    saga, test = pages.code("how-to/consume/sagas", "python")
    (tmp_path / "billing.py").write_text(saga, "utf-8")
    (tmp_path / "test_saga.py").write_text(test, "utf-8")
    with site.database.connect() as conn:
        conn.execute(
            f"{ddl.outbox_script(site.definition)}; {pages.code('how-to/consume/sagas', 'sql')[0]}".encode()
        )

    environ = {**os.environ, **site.database.server.environ, "PGDATABASE": site.database.name}
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:django"]
    done = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True, check=False)
    assert "1 passed" in done.stdout, done.stdout
