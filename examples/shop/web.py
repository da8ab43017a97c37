"""The shop's HTTP API. It keeps no state, so any number of web workers can run it."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated

from fastapi import Cookie, FastAPI, HTTPException, Path, Response
from pydantic import BaseModel, Field

from cute_logger import (
    AsyncClient,
    CuteError,
    IdempotencyConflict,
    OutcomeUnknown,
    Refused,
    UnknownKey,
)

TIMEOUT_S = float(os.environ.get("SHOP_TIMEOUT", "10"))
"""The time for which a request is retried while the cluster is unavailable."""
START_TIMEOUT_S = 60

OrderId = Annotated[str, Path(pattern=r"^[A-Za-z0-9-]{1,64}$")]
RaftIndex = Annotated[int | None, Cookie(ge=0, lt=2**63)]


class Order(BaseModel):
    customer: str = Field(min_length=1, max_length=100)
    cents: int = Field(gt=0, le=100_000_000)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with AsyncClient(read_from="followers", timeout=TIMEOUT_S) as log:
        await log.create_stream("orders", exist_ok=True, timeout=START_TIMEOUT_S)
        app.state.log = log
        yield


app = FastAPI(title="Shop", lifespan=lifespan)


@app.put("/orders/{order_id}", status_code=201)
async def place_order(order_id: OrderId, order: Order, response: Response) -> Order:
    """Place an order. The caller chooses its id, and can repeat the request safely for a day."""
    log: AsyncClient = app.state.log
    try:
        receipt = await log.produce("orders", json=order, key=order_id, idempotency_key=order_id)
    except OutcomeUnknown:
        raise HTTPException(504, "the order may have been placed: repeat this request") from None
    except IdempotencyConflict:
        raise HTTPException(409, "another order has this id") from None
    except Refused as error:
        raise HTTPException(503, f"this request placed no order: {error}") from None
    # The caller's next request may reach another web worker, which reads at another node.
    response.set_cookie("index", str(receipt.index))
    return order


@app.get("/orders/{order_id}")
async def show_order(order_id: OrderId, index: RaftIndex = None) -> Order:
    """Return an order, from a node that has at least the caller's own writes."""
    log: AsyncClient = app.state.log
    try:
        record = await log.get("orders", order_id, after=index)
    except UnknownKey:
        raise HTTPException(404, "no such order") from None
    except CuteError as error:
        raise HTTPException(503, f"cannot read the order: {error}") from None
    return record.json(Order)
