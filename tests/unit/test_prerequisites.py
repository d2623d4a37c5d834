"""The project's scripts say what a machine lacks."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from page_screenshots import browser
from support.pages import ROOT


def test_install_script_reports_a_missing_python3_venv_package(tmp_path: Path) -> None:
    (tmp_path / "scripts").mkdir()
    install = shutil.copy(ROOT / "scripts" / "install", tmp_path / "scripts")
    (tmp_path / "ensurepip.py").write_text("raise ImportError")

    environ = os.environ | {"PYTHON": sys.executable, "PYTHONPATH": str(tmp_path)}
    done = subprocess.run([install], env=environ, capture_output=True, text=True)
    assert (done.returncode, done.stderr.count("\n")) == (1, 1)
    assert "python3-venv" in done.stderr


@pytest.mark.parametrize("sandbox", ["", "off"])
def test_browser_helper_reports_startup_errors_and_is_sandboxed_by_default(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sandbox: str
) -> None:
    program = tmp_path / "chromium"
    program.write_text('#!/bin/sh\necho "cannot start with $*" >&2\n')
    program.chmod(0o700)
    monkeypatch.setattr(browser, "CHROMIUM", str(program))
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setenv(browser.SANDBOX_VARIABLE, sandbox)

    with pytest.raises(OSError, match="cannot start with") as raised, browser.browser_tab():
        pass
    assert ("--no-sandbox" in str(raised.value)) == (sandbox == "off")
