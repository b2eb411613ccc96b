"""A job that its caller, workflow or schedule creates again after a failover keeps its keys."""

import asyncio
import shutil
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from quorate import Context, Scheduler, Worker
from quorate.testing import local_node

Keys = dict[str, list[str]]


def app_with(keys: Keys) -> tuple[Scheduler, Any]:
    app = Scheduler(name="shop")
    flow = app.workflow("orders")

    async def note_key(label: str, ctx: Context) -> None:
        await ctx.run("charge", lambda: keys[label].append(ctx.step_key))

    @app.task(name="pay")
    async def pay(label: str, ctx: Context) -> None:
        await note_key(label, ctx)
        if label == "child":
            await ctx.call("pay", pay, "grandchild")
        elif label == "cancelled":
            await ctx.sleep("rest", "1d")

    @app.task(name="order")
    async def order(ctx: Context) -> None:
        await ctx.call("first", pay, "child")
        with suppress(TimeoutError):
            await asyncio.wait_for(ctx.call("second", pay, "cancelled"), 1)
        await ctx.call("second", pay, "same name")

    @flow.task(name="find")
    async def find() -> list[str]:
        return ["item"] * 3

    @flow.task(name="ship", each=find, max_parallel=2)
    async def ship(label: str, ctx: Context) -> None:
        await note_key(label, ctx)

    @flow.task(name="bill", after=ship)
    async def bill(ctx: Context) -> None:
        await note_key("step", ctx)

    return app, flow


@asynccontextmanager
async def serving(app: Scheduler, data: Path) -> AsyncIterator[None]:
    (key_file := data.parent / "keys").write_text(f"default={'ab' * 32}\n")
    key_file.chmod(0o600)
    addresses = {"http": "127.0.0.1:20001", "listen": "127.0.0.1:20002"}  # in memory
    async with local_node(data, encryption_key_file=key_file, **addresses) as url:
        app.use_nodes(url)
        yield
        await app.close()


@pytest.mark.parametrize("encrypts", [False, True])
async def test_recreated_jobs_keep_their_keys(tmp_path: Path, encrypts: bool) -> None:
    """The copy of the data folder stands for a standby that has missed the later entries."""
    keys = defaultdict[str, list[str]](list)
    app, flow = app_with(keys)
    async with serving(app, tmp_path / "old"):
        if encrypts:
            await app.client.access.encrypt("default")
        async with Worker(app):
            await asyncio.sleep(1)
        job_id, flow_id = (await app.submit("order")).id, (await flow.submit()).id
    shutil.copytree(tmp_path / "old", tmp_path / "new")

    for region in ("old", "new"):
        app, flow = app_with(keys)
        async with serving(app, tmp_path / region):
            if region == "new":
                await app.client.submit("shifts the ids", queue="other")
            async with Worker(app):
                await asyncio.sleep(5)
                assert await app.handle(job_id).status() == "completed"
                if region == "new":
                    await app.client.workflows.rerun(flow_id, "bill", confirm="yes")
                    await asyncio.sleep(1)

    rerun = keys["step"].pop()
    counts = {label: (len(each), len({*each})) for label, each in keys.items()}
    assert counts == {
        **dict.fromkeys(("child", "grandchild", "cancelled", "same name", "step"), (2, 1)),
        "item": (6, 3),
    }
    distinct = [rerun, *(key for each in keys.values() for key in {*each})]
    assert len(distinct) == len({*distinct})


@pytest.mark.parametrize("is_workflow", [False, True])
async def test_a_relaunched_run_keeps_its_keys(tmp_path: Path, is_workflow: bool) -> None:
    """The old region launches the run on time, and the new one launches it late."""
    keys = list[str]()

    def scheduled_app() -> Scheduler:
        app = Scheduler(name="shop")

        async def bill(ctx: Context) -> None:
            await ctx.run("charge", lambda: keys.append(ctx.step_key))

        if is_workflow:
            (flow := app.workflow("billing")).task(name="bill")(bill)
            app.every("20s", id="billing")(flow)
        else:
            app.every("20s", id="billing")(app.task(name="bill")(bill))
        return app

    async with serving(app := scheduled_app(), tmp_path / "old"), Worker(app):
        await asyncio.sleep(1)
    keys.clear()
    shutil.copytree(tmp_path / "old", tmp_path / "new")

    async with serving(app := scheduled_app(), tmp_path / "old"), Worker(app):
        for _ in range(30):
            await asyncio.sleep(0 if keys else 1)
    async with serving(app := scheduled_app(), tmp_path / "new"), Worker(app):
        await asyncio.sleep(5)
        await app.client.schedules.trigger("billing")
        await asyncio.sleep(20)
    lost, relaunched, triggered, following, *_ = keys
    assert lost == relaunched and len({lost, triggered, following}) == 3
