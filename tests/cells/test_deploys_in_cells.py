"""The recipe of a deploy, for an application whose work is spread over several cells."""

import asyncio
import shlex
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from types import ModuleType

import pytest

from quorate import Scheduler, Worker
from quorate.cli.command_line import run
from tests.cells.cell_rig import ADMIN, running_cells
from tests.cells.sharded_shop import CUSTOMER, Shop, cell_of_job

pytest.importorskip("cryptography", reason="encryption needs the package cryptography")


class Pipeline:
    """Deploys a sharded application with `ship` and the further tasks that a release names."""

    def __init__(self, shop: Shop, stack: AsyncExitStack, patch: pytest.MonkeyPatch) -> None:
        self.shop = shop
        self._stack = stack
        self._patch = patch
        self._workers: list[Worker] = []

    def _code(self, tasks: str, cell: str = "") -> Scheduler:
        key = f"{ADMIN}@{cell}" if cell else ADMIN
        app = Scheduler(self.shop.cells.url("home"), name="shop", shard_by="customer", key=key)
        self._stack.push_async_callback(app.close)

        async def for_customer(customer: str) -> None: ...

        async def cleanup() -> None: ...

        for name in ("ship", *tasks.split()):
            if name == "cleanup":
                app.cron("0 2 1 1 *")(app.task(name)(cleanup))
            else:
                app.task(name, keys=CUSTOMER, max_retries=0)(for_customer)
        return app

    async def command(self, line: str) -> int:
        self._patch.setenv("QUORATE_CELL", "")
        return await asyncio.to_thread(run, shlex.split(line))

    async def admit(self, release: str, tasks: str, flags: str = "") -> int:
        module = ModuleType("shop")
        vars(module)["app"] = self._code(tasks)
        self._patch.setitem(sys.modules, "shop", module)
        line = f"apps deploy shop:app --release {release} --canary --strict {flags}"
        return await self.command(line)

    async def replace_workers(self, release: str, tasks: str) -> None:
        await self.stop_workers()
        for cell in self.shop.cells.nodes:
            worker = await Worker(self._code(tasks, cell), release=release).__aenter__()
            await worker.registered.wait()
            self._workers.append(worker)

    async def stop_workers(self) -> None:
        while self._workers:
            await self._workers.pop().__aexit__()

    async def submit(self, task: str, cell: str) -> str:
        payload = {"customer": self.shop.customer_in(cell)}
        body = {"name": task, "payload": payload, "delay_seconds": 86_400}
        return (await self.shop.cells.must("home", "POST", "/v1/jobs", body))["id"]


@pytest.fixture
async def pipeline(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Pipeline]:
    async with running_cells(tmp_path, "c2", has_tls=False) as cells, AsyncExitStack() as stack:
        monkeypatch.setenv("QUORATE_NODES", cells.url("home"))
        monkeypatch.setenv("QUORATE_KEY", ADMIN)
        found = Pipeline(Shop(cells, stack), stack, monkeypatch)
        stack.push_async_callback(found.stop_workers)
        assert await found.admit("1", "cleanup gift") == 0
        await found.replace_workers("1", "cleanup gift")
        assert await found.command("apps promote shop 1 --strict") == 0
        await found.shop.shard()
        yield found
        await found.stop_workers()


async def test_the_record_of_the_cell_that_runs_a_schedule_decides(pipeline: Pipeline) -> None:
    assert await pipeline.admit("2", "gift") == 1
    await pipeline.shop.admin.schedules.trigger("cleanup")
    await pipeline.shop.settle()
    assert await pipeline.admit("2", "gift") == 0


async def test_unfit_work_in_any_cell_makes_a_strict_promotion_red(pipeline: Pipeline) -> None:
    assert await pipeline.admit("2", "cleanup", "--let-wait") == 0
    assert cell_of_job(await pipeline.submit("gift", "c2")) == "c2"
    await pipeline.replace_workers("2", "cleanup")
    assert await pipeline.command("apps promote shop 2 --strict") == 3
    assert await pipeline.command("apps promote shop 2 --strict --let-wait") == 0


async def test_a_canarys_new_task_gets_its_shard_and_its_options(pipeline: Pipeline) -> None:
    assert await pipeline.admit("2", "cleanup gift payout") == 0
    await pipeline.replace_workers("2", "cleanup gift payout")
    for cell in ("home", "c2"):
        job = await pipeline.shop.admin.jobs.get(await pipeline.submit("payout", cell))
        assert (cell_of_job(job.job_id), job.max_retries) == (cell, 0)
