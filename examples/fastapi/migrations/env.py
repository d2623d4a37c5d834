"""Alembic's environment for an async engine."""

import asyncio

from alembic import context
from sqlalchemy import Connection

from outbox_pipeline.frameworks.alembic import include_name
from store.models import Base, engine


def migrate(connection: Connection) -> None:
    context.configure(connection, target_metadata=Base.metadata, include_name=include_name)
    with context.begin_transaction():
        context.run_migrations()


async def main() -> None:
    async with engine.connect() as connection:
        await connection.run_sync(migrate)
    await engine.dispose()


asyncio.run(main())
