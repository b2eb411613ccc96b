"""An operator's desk: a page and an admin's client, on a node that many tests share."""

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

from browser import Browsing

from quorate import Client, Context, Scheduler, Worker


@dataclass
class Desk:
    """`name` is unique to the test, which uses it for its queue, task and other things."""

    at: Browsing
    client: Client
    key: str
    name: str

    async def send(self, method: str, path: str, body: Any = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        response = await self.client.transport.request(method, f"/v1/{path}", data)
        return json.loads(response.body or "null")

    async def get(self, path: str) -> Any:
        return await self.send("GET", path)

    async def items(self, path: str) -> Any:
        return (await self.get(path))["items"]

    async def eventually(self, path: str, condition: Callable[[Any], object]) -> Any:
        async with asyncio.timeout(60):
            while not condition(found := await self.get(path)):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        return found

    def application(self) -> Scheduler:
        return Scheduler(self.at.url, name=self.name, key=self.key)

    async def waiting_jobs(self, payloads: list[Any], **fields: Any) -> list[str]:
        job = {"name": self.name, "queue": self.name, "max_retries": 0, **fields}
        batch = [{**job, "payload": payload} for payload in payloads]
        return [*(await self.send("POST", "jobs/batch", batch))["ids"]]

    async def register_worker(self, name: str, slots: int = 100) -> str:
        """Registers a worker for the test's task, which takes jobs only when the test polls."""
        offer = {"slots": slots, "queues": [self.name], "tasks": [self.name]}
        worker = await self.send("POST", "workers", {"speaks": [], "name": name, **offer})
        return str(worker["worker_id"])

    async def take_jobs(self, worker_id: str, count: int) -> list[Any]:
        taken: list[Any] = []
        while len(taken) < count:
            wanted = {"max": count - len(taken)}
            taken += (await self.send("POST", f"workers/{worker_id}/poll", wanted))["jobs"]
        return taken

    async def fail(self, job: Any) -> None:
        report = {"attempt": job["attempt"], "error": "amount is missing"}
        await self.send("PUT", f"jobs/{job['job_id']}/fail", report)

    async def failed_jobs(self, payloads: list[Any], **fields: Any) -> list[str]:
        """Makes dead letters. No worker remains, so they stay pending after a replay."""
        job_ids = await self.waiting_jobs(payloads, **fields)
        worker_id = await self.register_worker(self.name)
        await asyncio.gather(*map(self.fail, await self.take_jobs(worker_id, len(job_ids))))
        await self.send("DELETE", f"workers/{worker_id}")
        return job_ids

    @asynccontextmanager
    async def waiting_functions(self, count: int) -> AsyncIterator[None]:
        """Starts functions that wait for an answer, on a worker with as many slots."""
        app = self.application()

        @app.task(queue=self.name)
        async def approve(ctx: Context) -> None:
            await ctx.confirm("Go on?", timeout="1h")

        async with Worker(app, slots=count, grace=0):
            for _ in range(count):
                await approve.submit()
            await self.eventually("questions?limit=500", lambda page: len(page["items"]) == count)
            yield
        await app.close()
