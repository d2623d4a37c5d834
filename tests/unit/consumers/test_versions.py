"""A release of psycopg, SQLAlchemy or Django that is too old is refused, and a newer one gets a warning."""

from __future__ import annotations

import django
import psycopg
import pytest
import sqlalchemy
from django.db import connection
from sqlalchemy.orm import sessionmaker

from outbox_consumers import Consumer, DurableInbox
from outbox_consumers.errors import UsageError
from outbox_consumers.handlers.versions import require_supported

KAFKA = {"bootstrap.servers": "127.0.0.1:1"}


@pytest.mark.parametrize("version", ["2.0.23", "2.0.100", "2.1", "2.1.0b1", "2.1.99.dev0"])
def test_supported_sqlalchemy_versions_are_accepted_without_a_warning(
    version: str, caplog: pytest.LogCaptureFixture
) -> None:
    require_supported("SQLAlchemy", version)
    assert caplog.messages == []


@pytest.mark.parametrize("version", ["1.4.54", "2.0.22", "2.0"])
def test_a_sqlalchemy_version_that_is_too_old_is_rejected(version: str) -> None:
    with pytest.raises(UsageError, match=rf"^[^\n]*not {version}[^\n]*SQLAlchemy>=2.0.23'$"):
        require_supported("SQLAlchemy", version)


@pytest.mark.parametrize("version", ["2.2.0a1", "3.0", "unknown"])
def test_an_untested_sqlalchemy_version_logs_one_warning(
    version: str, caplog: pytest.LogCaptureFixture
) -> None:
    require_supported("SQLAlchemy", version)
    require_supported("SQLAlchemy", version)
    (warning,) = caplog.records
    assert warning.levelname == "WARNING"
    assert f"SQLAlchemy up to 2.1.x, not with {version};" in warning.message


def test_consumer_and_durable_inbox_reject_an_old_psycopg_on_construction(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(psycopg, "__version__", "3.1.0")
    with pytest.raises(UsageError, match="psycopg"):
        Consumer("billing", kafka=KAFKA, topics=["orders"])
    with pytest.raises(UsageError, match="psycopg"):
        DurableInbox("billing")


def test_untested_newer_library_versions_only_log_warnings(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    engine = sqlalchemy.create_engine("postgresql+psycopg://localhost/shop")
    for library in (psycopg, sqlalchemy, django):
        monkeypatch.setattr(library, "__version__", "99.0")
    for sessions in (sessionmaker(engine), connection):
        Consumer("billing", kafka=KAFKA, topics=["orders"], sessions=sessions)
        DurableInbox("billing", sessions=sessions)
    assert sum("not with 99.0" in message for message in caplog.messages) == 3
