"""The same for FastAPI: one node inside the service, however many processes that has.

    uvicorn fastapi_sidecar:service --workers 2     # then: curl -X POST localhost:8000/orders/42
    gunicorn fastapi_sidecar:service --workers 2 --worker-class uvicorn.workers.UvicornWorker

The first process carries the node and all of them run jobs. When it ends, the next one takes over.
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse

from quorate import Context, Scheduler, Unavailable, embedded

app = Scheduler(name="fastapi-sidecar")


@app.task(queue="orders")
async def ship(order_id: str, ctx: Context) -> str:
    return f"order {order_id} shipped by process {os.getpid()}"


@asynccontextmanager
async def lifespan(service: FastAPI) -> AsyncIterator[None]:
    async with embedded(app) as node:
        service.state.node = node
        yield


service = FastAPI(lifespan=lifespan)


@service.exception_handler(Unavailable)
async def unavailable(request: Request, error: Exception) -> JSONResponse:
    """The node starts, or moves to the next process: the browser may come again."""
    return JSONResponse({"error": str(error)}, 503)


@service.post("/orders/{order_id}")
async def order(order_id: str) -> dict[str, str]:
    job = await ship.submit(order_id, key=f"order-{order_id}")
    return {"job": await job.public_id(), "result": await job.result(timeout=30)}


@service.get("/health")
async def health() -> dict[str, object]:
    node = service.state.node
    return {"scheduler": node.failure or "ok", "pid": os.getpid(), "carries": node.node is not None}
