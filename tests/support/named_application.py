"""Run outboxctl on an application that a test has built, under the name billing:app."""

from __future__ import annotations

import json
import shlex
import sys
from dataclasses import dataclass
from types import ModuleType
from typing import Any

import pytest

from outbox_connectors.shared.service.signals import Interruption
from outbox_pipeline import cli


@dataclass(frozen=True, slots=True)
class ApplicationCommands:
    """Runs a command line, checks its exit code, and returns stdout followed by stderr."""

    monkeypatch: pytest.MonkeyPatch
    capsys: pytest.CaptureFixture[str]

    def __call__(self, app: object, line: str, code: int = 0) -> str:
        return "".join(self._run(app, line, code))

    def document(self, app: object, line: str, code: int = 0) -> Any:
        return json.loads(self._run(app, f"{line} --json", code)[0])

    def _run(self, app: object, line: str, code: int) -> tuple[str, str]:
        module = ModuleType("billing")
        vars(module)["app"] = app
        self.monkeypatch.setitem(sys.modules, "billing", module)
        self.monkeypatch.setattr(sys, "path", [*sys.path])
        self.capsys.readouterr()
        exit_code = cli.run(shlex.split(line.removeprefix("outboxctl "), comments=True), Interruption())
        out, err = self.capsys.readouterr()
        assert exit_code == code, out + err
        return out, err
