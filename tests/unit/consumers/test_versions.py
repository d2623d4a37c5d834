"""Releases of psycopg, SQLAlchemy and Django that handlers were not tested with are refused."""

from __future__ import annotations

import psycopg
import pytest

from outbox_consumers import Consumer, DurableInbox
from outbox_consumers.errors import UsageError
from outbox_consumers.handlers.versions import require_supported


@pytest.mark.parametrize("version", ["2.0.23", "2.0.100", "2.1", "2.1.0b1", "2.1.99.dev0"])
def test_releases_between_the_ends_are_accepted(version: str) -> None:
    require_supported("SQLAlchemy", version)


@pytest.mark.parametrize("version", ["1.4.54", "2.0.22", "2.0", "2.2.0a1", "3.0", "unknown"])
def test_others_are_refused_in_one_line(version: str) -> None:
    with pytest.raises(UsageError, match=rf"^[^\n]*not with {version}[^\n]*SQLAlchemy>=2.0.23,<2.2'$"):
        require_supported("SQLAlchemy", version)


def test_consumers_and_workers_check_when_they_are_made(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(psycopg, "__version__", "4.0.0")
    with pytest.raises(UsageError, match="psycopg"):
        Consumer("billing", kafka={"bootstrap.servers": "127.0.0.1:1"}, topics=["orders"])
    with pytest.raises(UsageError, match="psycopg"):
        DurableInbox("billing")
