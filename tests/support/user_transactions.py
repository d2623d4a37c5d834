"""What applications hold while they are in a transaction, each kind behind one blocking interface."""

from __future__ import annotations

import asyncio
import inspect
import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import asyncpg
import django
import psycopg
import psycopg2
import psycopg2.extras
import sqlalchemy as sa
from django.conf import settings
from django.db import connection, connections, transaction
from psycopg.conninfo import conninfo_to_dict
from psycopg.rows import dict_row
from psycopg.types.json import set_json_dumps
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

DRIVERS = ("psycopg", "psycopg async", "psycopg2", "asyncpg", "asyncpg pool")
SESSIONS = (
    "Session on psycopg",
    "Session on psycopg2",
    "scoped_session on psycopg2",
    "AsyncSession on psycopg",
    "AsyncSession on asyncpg",
    "async_scoped_session on asyncpg",
)
CONNECTIONS = ("Connection on psycopg", "AsyncConnection on asyncpg")
DJANGO = ("Django", "Django with server-side binding")
KINDS = (*DRIVERS, *SESSIONS, *CONNECTIONS, *DJANGO)


@dataclass
class Application:
    """An application's connection or session, with JSON codecs and factories of its own."""

    held: Any
    asynchronous: bool
    begin: Callable[[], Any]  # returns the context manager of a transaction
    runner: asyncio.Runner

    def wait(self, result: Any) -> Any:
        async def awaited() -> Any:
            return await result

        return self.runner.run(awaited()) if inspect.isawaitable(result) else result

    def call(self, owner: object, name: str, *arguments: Any, **options: Any) -> Any:
        """Call a function of ours, or its asynchronous form, with what is held."""
        function = getattr(owner, f"{name}_async" if self.asynchronous else name)
        return self.wait(function(self.held, *arguments, **options))

    @contextmanager
    def transaction(self, *, commit: bool = True) -> Iterator[None]:
        block = self.begin()
        self.wait(block.__aenter__()) if self.asynchronous else block.__enter__()
        end = block.__aexit__ if self.asynchronous else block.__exit__
        try:
            yield
        except BaseException as error:
            self.wait(end(type(error), error, None))
            raise
        self.wait(end(None, None, None) if commit else end(RuntimeError, RuntimeError(), None))


def _wrong_json(value: object) -> str:
    return json.dumps({"encoded by the application": value})


@contextmanager
def application(kind: str, conninfo: str, *, autocommit: bool = False) -> Iterator[Application]:
    """Connect in one of KINDS. Nothing is prepared on the server, as behind an old PgBouncer."""
    with asyncio.Runner() as runner, ExitStack() as stack:
        app = Application(None, "sync" in kind, lambda: app.held.transaction(), runner)
        connect = _django if kind in DJANGO else _driver if kind in DRIVERS else _sqlalchemy
        connect(app, stack, kind, conninfo, autocommit)
        yield app


def _driver(app: Application, stack: ExitStack, kind: str, conninfo: str, autocommit: bool) -> None:
    if kind == "psycopg2":
        app.held = psycopg2.connect(conninfo, cursor_factory=psycopg2.extras.RealDictCursor)
        app.held.autocommit, app.begin = autocommit, lambda: app.held
    elif kind.startswith("psycopg"):
        cls: Any = psycopg.AsyncConnection if app.asynchronous else psycopg.Connection
        raw = psycopg.AsyncRawCursor if app.asynchronous else psycopg.RawCursor
        options = {"row_factory": dict_row, "cursor_factory": raw, "prepare_threshold": None}
        app.held = app.wait(cls.connect(conninfo, autocommit=autocommit, **options))
        set_json_dumps(_wrong_json, app.held)
    else:
        url = _url("", conninfo).render_as_string(hide_password=False)
        if kind == "asyncpg pool":
            loop = app.runner.get_loop()
            pool = app.wait(asyncpg.create_pool(url, min_size=1, statement_cache_size=0, loop=loop))
            stack.callback(lambda: app.wait(pool.close()))
            app.held = app.wait(pool.acquire())
        else:
            app.held = app.wait(asyncpg.connect(url, statement_cache_size=0))
        for name in ("json", "jsonb"):
            codec = {"encoder": _wrong_json, "decoder": json.loads, "schema": "pg_catalog"}
            app.wait(app.held.set_type_codec(name, **codec))
        if kind == "asyncpg pool":
            stack.callback(lambda: app.wait(pool.release(app.held)))
            return
    stack.callback(lambda: app.wait(app.held.close()))


def _url(driver: str, conninfo: str) -> sa.URL:
    at = {name: str(value) for name, value in conninfo_to_dict(conninfo).items()}
    scheme = f"postgresql+{driver}" if driver else "postgresql"
    return sa.URL.create(scheme, at["user"], at.get("password"), at["host"], int(at["port"]), at["dbname"])


def _sqlalchemy(app: Application, stack: ExitStack, kind: str, conninfo: str, autocommit: bool) -> None:
    cls, driver = kind.split(" on ")
    unprepared: dict[str, dict[str, Any]] = {
        "psycopg": {"prepare_threshold": None},
        "asyncpg": {"prepared_statement_cache_size": 0, "prepared_statement_name_func": lambda: ""},
    }
    app.asynchronous = cls.lower().startswith("async")
    engine: Any = (create_async_engine if app.asynchronous else sa.create_engine)(
        _url(driver, conninfo),
        connect_args=unprepared.get(driver, {}),
        json_serializer=_wrong_json,
        isolation_level="AUTOCOMMIT" if autocommit else "READ COMMITTED",
    )
    stack.callback(lambda: app.wait(engine.dispose()))
    sessions: dict[str, Callable[[], Any]] = {
        "Session": lambda: Session(engine, autoflush=False),
        "scoped_session": lambda: scoped_session(sessionmaker(engine, autoflush=False)),
        "AsyncSession": lambda: AsyncSession(engine, autoflush=False),
        "async_scoped_session": lambda: async_scoped_session(async_sessionmaker(engine), lambda: 0),
    }
    app.held = sessions.get(cls, lambda: app.wait(engine.connect()))()
    app.begin = app.held.begin
    stack.callback(lambda: app.wait(app.held.close()))


def _django(app: Application, stack: ExitStack, kind: str, conninfo: str, autocommit: bool) -> None:
    at = conninfo_to_dict(conninfo)
    database = {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": at["dbname"],
        "OPTIONS": {"server_side_binding": kind != "Django"},
        **{name.upper(): at.get(name, "") for name in ("user", "password", "host", "port")},
    }
    stack.enter_context(django_database(database))
    app.held, app.begin = connection if kind == "Django" else connections["default"], transaction.atomic


@contextmanager
def django_database(database: dict[str, Any]) -> Iterator[None]:
    """Make a database Django's `default` in this process."""
    if not settings.configured:
        settings.configure(USE_TZ=True, DATABASES={})
        django.setup()
    connections.settings.update(connections.configure_settings({"default": database}))
    connections["default"] = connections.create_connection("default")
    try:
        yield
    finally:
        connections["default"].close()
        del connections["default"]
