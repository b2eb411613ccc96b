"""A refused result stops its job also if the function runs in a pool process or a thread."""

import asyncio
import importlib
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from quorate import Scheduler, Worker
from quorate.testing import local_node

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("forked")]

RELEASE = """
from ipaddress import IPv4Address
from quorate import Context, Scheduler, SyncContext

app = Scheduler({url!r}, name="shop")

def note(effect: str) -> None:
    with open({ledger!r}, "a") as ledger:
        print(effect, file=ledger)

def book(){returns}:
    note("book")
    return IPv4Address(2030)

@app.task(name="child", kind={kind!r})
def child(){returns}:
    return book()

@app.task(name="trip", kind={kind!r})
def trip(how: str, ctx: SyncContext){returns}:
    ctx.with_options(undo=lambda _: note("refund")).run("charge", note, "charge")
    if how == "step":
        return ctx.run("book", book)
    return ctx.call("book", child) if how == "call" else book()

@app.task(name="order")
async def order(how: str, ctx: Context) -> int:
    return int(await ctx.call("trip", trip, how))
"""


@pytest.mark.parametrize(
    ("kind", "how", "stopped"),
    [
        ("process", "step", "trip"),
        ("process", "call", "child"),
        ("process", "return", "trip"),
        ("thread", "return", "trip"),
    ],
)
async def test_the_annotation_continues_the_job(
    kind: str, how: str, stopped: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    ledger = tmp_path / "ledger"

    @asynccontextmanager
    async def release(name: str, returns: str) -> AsyncIterator[Scheduler]:
        source = RELEASE.format(url=url, ledger=str(ledger), kind=kind, returns=returns)
        (tmp_path / f"{name}.py").write_text(source)
        importlib.invalidate_caches()
        app = importlib.import_module(name).app
        try:
            async with Worker(app, slots=2, release=name):
                yield app
        finally:
            await app.close()
            del sys.modules[name]

    async def stop_reason(app: Scheduler) -> str:
        while True:
            async for job in app.client.jobs.iterate(name=stopped):
                if job.error_message:
                    assert job.error_type == "ReplayDiverged", job.error_message
                    return job.error_message
            await asyncio.sleep(0.05)

    async with local_node() as url, asyncio.timeout(120):
        async with release("unannotated_shop", "") as app:
            job_id = (await app.submit("order", how)).id
            assert "`-> IPv4Address`" in await stop_reason(app)
        async with release("annotated_shop", " -> IPv4Address") as app:
            assert await app.client.handle(job_id).result() == 2030
    assert ledger.read_text().split() == ["charge", "book"]


LARGE_RELEASE = """
from quorate import Scheduler, SyncContext

app = Scheduler({url!r}, name="shop")

def note(effect: str) -> None:
    with open({ledger!r}, "a") as ledger:
        print(effect, file=ledger)

@app.task(name="trip", kind="process")
def trip(ctx: SyncContext) -> str:
    ctx.with_options(undo=lambda _: note("refund")).run("charge", note, "charge")
    note("book")
    return "x" * 100_000
"""


async def test_a_store_continues_a_function_with_a_large_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    ledger = tmp_path / "ledger"
    async with local_node() as url, asyncio.timeout(120):
        (tmp_path / "large_shop.py").write_text(LARGE_RELEASE.format(url=url, ledger=str(ledger)))
        importlib.invalidate_caches()
        app = importlib.import_module("large_shop").app
        jobs = app.client.jobs
        try:
            async with Worker(app, slots=1):
                job = await app.submit("trip")
                while True:
                    if error_type := (await jobs.get(job.id)).error_type:
                        break
                    await asyncio.sleep(0.05)
                assert error_type == "ReplayDiverged"
            async with Worker(app, slots=1, large_outputs=(tmp_path / "store").as_uri()):
                assert (await job.wait()).status == "completed"
        finally:
            await app.close()
            del sys.modules["large_shop"]
    assert ledger.read_text().split() == ["charge", "book"]
