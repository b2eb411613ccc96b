"""Tests of durable functions that are submitted before the feature level supports them."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from cluster.machine.feature_level_support import LEVEL_4, LEVEL_8
from quorate import Context, Handle, Scheduler, SyncContext
from quorate.testing import free_port, local_node
from quorate.worker import Worker
from quorate.worker import step_store as steps

pytestmark = [pytest.mark.counts_work, pytest.mark.usefixtures("forked")]

app = Scheduler(name="shop")


@app.task(max_retries=0)
async def pay(file: Path, ctx: Context) -> str:
    try:
        return await ctx.run("charge", charge, file)
    except Exception:  # as users write it
        return "declined"


@app.task(kind="process", max_retries=0)
def pay_apart(file: Path, ctx: SyncContext) -> str:
    try:
        return ctx.run("charge", charge, file)
    except Exception as error:
        raise RuntimeError("declined") from error


def charge(file: Path) -> str:
    with file.open("a") as charges:
        charges.write("charged\n")
    return file.name


async def until_put_off(job: Handle[str]) -> None:
    async with asyncio.timeout(60):
        while (view := await job.job()).attempt < 3 or view.status != "pending":  # noqa: ASYNC110
            await asyncio.sleep(0.02)
    assert "feature level 10: run `quorate cluster upgrade`" in (view.error_message or "")


@pytest.mark.real
@pytest.mark.parametrize("level", [LEVEL_4, LEVEL_8])
async def test_a_function_waits_for_the_level_that_it_needs(
    level: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(steps, "UPGRADE_SECONDS", 0.1)
    files = [tmp_path / "pay", tmp_path / "pay_apart"]
    data, listen = tmp_path / "data", f"127.0.0.1:{free_port()}"
    async with local_node(data, listen=listen, feature_level_max=level) as url:
        app.use_nodes(url)
        jobs = [await task.submit(file) for task, file in zip((pay, pay_apart), files, strict=True)]
        async with Worker(app, nodes=url):
            await asyncio.gather(*map(until_put_off, jobs))
        await app.close()
    assert not any(file.exists() for file in files)
    async with local_node(data, listen=listen) as url:
        app.use_nodes(url)
        async with Worker(app, nodes=url):
            for job, file in zip(jobs, files, strict=True):
                assert await app.handle(job.id).result(timeout=30) == file.name
                assert file.read_text() == "charged\n"
        await app.close()
