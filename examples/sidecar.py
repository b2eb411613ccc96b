"""A web service that carries its own scheduler: one node inside the same process.

    python examples/sidecar.py          # then: curl -X POST localhost:8090/orders/42

No broker, no second service: the node keeps its jobs in ./data and listens on free ports of this
machine; QUORATE_HTTP names one, where more workers may join. Three copies of the service form a
cluster with the variables in docs/run/embedding.md.
"""

import asyncio
import os
from collections.abc import AsyncIterator

from aiohttp import web

from quorate import Context, Embedded, ResultTimeout, Scheduler, Unavailable, embedded

app = Scheduler(name="sidecar")
NODE = web.AppKey("node", Embedded)


@app.task(queue="orders", max_retries=5, timeout=30)
async def ship(order_id: str, ctx: Context) -> str:
    ctx.progress(0.5, "packing")
    await asyncio.sleep(0.2)
    return f"order {order_id} shipped at attempt {ctx.attempt}"


async def scheduler(service: web.Application) -> AsyncIterator[None]:
    """The node and a worker live exactly as long as the service. Neither keeps it from starting:
    jobs are taken as soon as most copies of the service are there."""
    async with embedded(app, slots=4) as service[NODE]:
        yield


async def order(request: web.Request) -> web.Response:
    order_id = request.match_info["order_id"]
    try:
        handle = await ship.submit(order_id, key=f"order-{order_id}")
        job = await handle.public_id()
    except Unavailable as error:
        return web.json_response({"error": str(error)}, status=503)
    try:
        return web.json_response({"job": job, "result": await handle.result(timeout=30)})
    except ResultTimeout:
        return web.json_response({"job": job}, status=202)


async def health(request: web.Request) -> web.Response:
    """A node that cannot go on, because its disk broke for example, stops; the service decides."""
    failure = request.app[NODE].failure
    return web.json_response({"scheduler": failure or "ok"}, status=503 if failure else 200)


def main() -> None:
    service = web.Application()
    service.cleanup_ctx.append(scheduler)
    service.router.add_post("/orders/{order_id}", order)
    service.router.add_get("/health", health)
    port = int(os.environ.get("SIDECAR_PORT", "8090"))
    # Requests that wait for a job must not hold up the end for longer than a supervisor waits.
    web.run_app(service, host="127.0.0.1", port=port, shutdown_timeout=1.0)


if __name__ == "__main__":
    main()
