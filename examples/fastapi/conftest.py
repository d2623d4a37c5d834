"""The tests have their own database, and need neither Kafka nor a relay. Each test is rolled back."""

from collections.abc import AsyncIterator, Iterator

import psycopg
import pytest
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy import NullPool, create_engine, event
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from outbox_pipeline.frameworks.alembic import create_inbox, create_outbox
from store.models import Base, engine, sessions


@event.listens_for(engine.sync_engine, "do_connect")
def protect_the_development_database(*_: object) -> None:
    raise RuntimeError("this test uses the application's engine; request the `session` fixture")


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture(scope="session")
def database() -> Iterator[str]:
    with psycopg.connect(dbname="postgres", autocommit=True) as server:
        server.execute("DROP DATABASE IF EXISTS bookshop_test")
        server.execute("CREATE DATABASE bookshop_test")
        with create_engine("postgresql+psycopg:///bookshop_test", poolclass=NullPool).begin() as connection:
            Base.metadata.create_all(connection)
            with Operations.context(MigrationContext.configure(connection)):
                create_outbox("outbox.yaml")
                create_inbox()
        yield "postgresql+asyncpg:///bookshop_test"
        server.execute("DROP DATABASE bookshop_test")


@pytest.fixture
async def session(database: str) -> AsyncIterator[AsyncSession]:
    async with create_async_engine(database, poolclass=NullPool).connect() as connection:
        await connection.begin()  # never committed
        sessions.configure(bind=connection, join_transaction_mode="create_savepoint")  # for the routes
        async with sessions() as session:
            yield session
    sessions.configure(bind=engine)
