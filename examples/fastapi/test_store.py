"""Needs the migrated database, and neither Kafka nor a relay. Each test is rolled back."""

from collections.abc import AsyncIterator

import pytest
from httpx import ASGITransport, AsyncClient
from sqlalchemy.ext.asyncio import AsyncSession

from outbox_pipeline import testing
from store.api import api
from store.billing import billing
from store.models import engine, sessions

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture
async def session() -> AsyncIterator[AsyncSession]:
    async with engine.connect() as connection:
        await connection.begin()
        sessions.configure(bind=connection, join_transaction_mode="create_savepoint")
        async with sessions() as session:
            yield session
    sessions.configure(bind=engine)
    await engine.dispose()


async def test_an_order_is_billed_once(session: AsyncSession) -> None:
    async with AsyncClient(transport=ASGITransport(api), base_url="http://shop") as client:
        order = (await client.post("/orders", json={"total": "99.90"})).json()["id"]
        placed = (await testing.written_async(session))[-1]

        await billing.test_async([placed], session)
        await billing.test_async([placed], session)  # as if Kafka delivered it again

        invoices = (await client.get("/invoices")).json()
    assert [invoice["total"] for invoice in invoices if invoice["order_id"] == order] == ["99.90"]
