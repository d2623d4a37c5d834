"""A test of the route and the handler together, and a test of the handler alone."""

from decimal import Decimal

import pytest
from httpx import ASGITransport, AsyncClient
from sqlalchemy import select
from sqlalchemy.ext.asyncio import AsyncSession

from outbox_consumers import Event
from outbox_pipeline.testing import written_async
from store.api import api
from store.billing import billing
from store.events import OrderPlaced
from store.models import Invoice

pytestmark = pytest.mark.anyio


async def test_an_order_is_billed_once(session: AsyncSession) -> None:
    async with AsyncClient(transport=ASGITransport(api), base_url="http://shop") as client:
        await client.post("/orders", json={"total": "99.90"})
    (placed,) = await written_async(session)

    result = await billing.test_async([placed, placed], session)  # as if Kafka delivered it twice

    assert (result.processed, result.duplicates, result.errors) == (1, 1, [])
    assert list(await session.scalars(select(Invoice.total))) == [Decimal("99.90")]


async def test_the_invoice_refers_to_its_order(session: AsyncSession) -> None:
    result = await billing.test_async([Event(OrderPlaced(order_id=7, total=Decimal(5)), key="7")], session)

    assert result.errors == []
    assert await session.scalar(select(Invoice.order_id)) == 7
