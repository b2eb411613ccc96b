"""A service that records how many jobs call it at once, for the tests of declared limits."""

import asyncio
from collections import Counter
from typing import Any

from quorate import Argument, Client, Scheduler
from tests.quorate.application_site import Site

BY_CUSTOMER = {"customer": Argument("customer")}


class Service:
    """What the jobs call. It records its callers, by application and by customer."""

    def __init__(self) -> None:
        self.running = Counter[str]()
        self.peak = Counter[str]()
        self.starts: list[float] = []
        self.is_down = False

    async def call(self, *labels: str, seconds: float = 1) -> None:
        self.starts.append(asyncio.get_running_loop().time())
        if self.is_down:
            raise ConnectionError("the service is down")
        self.running.update(labels)
        self.peak |= self.running
        try:
            await asyncio.sleep(seconds)
        finally:
            self.running.subtract(labels)


def calling(
    app: Scheduler, service: Service, label: str = "shop", task: str = "send", **options: Any
) -> Scheduler:
    async def send(customer: str = "c1") -> None:
        await service.call(label, f"{label} {customer}")

    app.task(task, **options)(send)
    return app


async def submit(client: Client, count: int, task: str = "send", **options: Any) -> list[Any]:
    customers = options.pop("customers", ["c1"])
    payloads = [{"customer": customers[n % len(customers)]} for n in range(count)]
    return [await client.submit(task, each, **options) for each in payloads]


async def finish(jobs: list[Any]) -> None:
    for job in jobs:
        await job.result(timeout=600)


async def peak_of(site: Site, service: Service, label: str = "shop", **options: Any) -> int:
    service.peak.clear()
    await finish(await submit(site.client, 8, **options))
    return service.peak[label]
