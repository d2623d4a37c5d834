"""Without a place for its temporary files, an audit says what to do."""

from __future__ import annotations

import tempfile
from pathlib import Path

import pytest

from outbox_connectors.errors import Failed
from outbox_pipeline.auditing.spool import Spool, open_spool


def test_error_for_a_missing_temporary_directory_suggests_setting_tmpdir(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def find_none() -> str:
        raise FileNotFoundError("No usable temporary directory found")

    monkeypatch.setattr(tempfile, "gettempdir", find_none)
    with pytest.raises(Failed, match="set TMPDIR"), open_spool():
        pass


def test_error_for_an_unwritable_spool_file_suggests_setting_tmpdir(tmp_path: Path) -> None:
    with pytest.raises(Failed, match="set TMPDIR"):
        Spool(tmp_path / "removed").put(0, bytes(1 << 20))
