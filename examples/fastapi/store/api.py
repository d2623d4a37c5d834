"""The HTTP API. Billing runs in a process of its own, or with RUN_CONSUMER=1 in this event loop."""

import os
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from decimal import Decimal
from typing import Annotated

from fastapi import Body, FastAPI
from sqlalchemy import select

from outbox_pipeline import outbox
from store.billing import billing
from store.events import OrderPlaced
from store.models import Invoice, Order, engine, sessions


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with AsyncExitStack() as stack:
        if os.environ.get("RUN_CONSUMER") == "1":  # never in tests, which would take real events
            await stack.enter_async_context(billing.running())
        yield
    await engine.dispose()


api = FastAPI(lifespan=lifespan)


@api.post("/orders", status_code=201)
async def place_order(total: Annotated[Decimal, Body(embed=True, gt=0)]) -> dict[str, int]:
    async with sessions.begin() as session:
        session.add(order := Order(total=total))
        await session.flush()  # assigns order.id
        placed = OrderPlaced(order_id=order.id, total=total)
        await outbox.add_async(session, placed, aggregate_type="order", aggregate_id=order.id)
    return {"id": order.id}


@api.get("/invoices")
async def list_invoices() -> list[dict[str, int | Decimal]]:
    async with sessions() as session:
        invoices = await session.scalars(select(Invoice).order_by(Invoice.id))
        return [{"order_id": invoice.order_id, "total": invoice.total} for invoice in invoices]
