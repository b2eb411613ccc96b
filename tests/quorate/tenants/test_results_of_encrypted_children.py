"""The result of an encrypted tenant's child is encrypted, and all its readers still get it."""

import asyncio
import shutil
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

import pytest
from left_on_disk import pieces
from stored_tenant_children import LISTEN, TEXT

from quorate import Client, Context
from quorate.errors import Conflict
from tests.quorate.tenants.shared_worker_site import Site, running


def is_on_disk(folder: Path) -> bool:
    return any(TEXT.encode() in content for _, content in pieces(folder / "data"))


async def child(site: Site, task: str = "echo", **options: Any) -> str:
    async def body(_: Context) -> str:
        return (await site.app.submit(task, TEXT, **options)).id

    return str(await site.run(body))


async def test_the_result_is_encrypted(tmp_path: Path) -> None:
    async def body(_: Context) -> list[Any]:
        jobs = await site.app.submit_many([("echo", TEXT)] * 100)
        return [await job.result(30) for job in jobs]

    async with running(tmp_path) as site:
        assert await site.run(body) == [TEXT] * 100
        ids = [await child(site), await child(site, key="k"), await child(site, "cached_echo")]
        ids.append((await site.admin.jobs.clone(ids[0])).id)
        key = await site.admin.access.create("reader", role="submitter", queues=["red.default"])
        async with Client(site.app.nodes, key=key.key) as reader:
            assert [(await reader.jobs.get(each, wait=30)).output for each in ids] == [TEXT] * 4
        assert await child(site, "cached_echo") == ids[2]
    assert not is_on_disk(tmp_path)


async def test_a_follow_up_gets_the_result(tmp_path: Path) -> None:
    follow_up = {"name": "record", "payload": {"text": "done"}}
    body = {"name": "echo", "payload": TEXT, "on_success": follow_up}
    async with running(tmp_path) as site:
        await site.run(lambda _: site.app.client.transport.json("POST", "/v1/jobs", body))
        await asyncio.sleep(2)
        (job,) = (await site.admin.jobs.list(name="record")).items
        assert (job.status, job.payload["job"]["output"]) == ("completed", TEXT)
    assert not is_on_disk(tmp_path)


def with_stored_children(folder: Path) -> AbstractAsyncContextManager[Site]:
    """Opens the folder that `stored_tenant_children.py` has left."""
    shutil.unpack_archive(Path(__file__).with_name("tenant_children.tar.xz"), folder)
    return running(folder, key=(folder / "key").read_text(), advertise=LISTEN)


async def test_a_stored_workflow_reads_conditions_and_items_in_results(tmp_path: Path) -> None:
    async with with_stored_children(tmp_path) as site:
        await site.admin.queues.resume("default")
        (stored,) = (await site.admin.workflows.list()).items
        flow = await site.admin.workflows.get(stored.id, wait=30)
        assert (site.recorded, flow.steps[-1].output) == ({"a"}, TEXT)
    assert not is_on_disk(tmp_path)


async def test_results_that_are_meant_for_others_outlive_the_tenant(tmp_path: Path) -> None:
    async with running(tmp_path) as site:
        ids = []
        for queue in "default", "blue.default":

            async def body(_: Context, queue: str = queue) -> str:
                return (await site.app.submit("echo", TEXT, queue=queue)).id

            ids.append(await site.run_outside(body))
        await asyncio.sleep(1)
        await site.admin.access.delete_tenant("red")
        assert [(await site.admin.jobs.get(each)).output for each in ids] == [TEXT] * 2


async def test_a_cached_result_whose_key_is_gone_is_computed_again(tmp_path: Path) -> None:
    async with running(tmp_path) as site:
        await site.admin.jobs.get(await child(site, "cached_echo"), wait=30)
        await site.admin.access.delete_tenant("red")
        await site.admin.access.create("red", role="admin", tenant="red")
        await asyncio.sleep(1)
        assert (await site.admin.jobs.get(await child(site, "cached_echo"), wait=30)).output == TEXT


async def test_the_key_stays_while_a_function_may_replay_a_stored_childs_result(
    tmp_path: Path,
) -> None:
    async def waiter(ctx: Context) -> Any:
        output = await ctx.call("join", "echo", TEXT, key="k")
        await ctx.sleep("pause", 30)
        return output

    async with with_stored_children(tmp_path) as site:
        waiting = asyncio.create_task(site.run(waiter, "billing"))
        await asyncio.sleep(2)
        await site.admin.queues.resume("default")
        await asyncio.sleep(5)
        with pytest.raises(Conflict, match="whose result job"):
            await site.admin.access.delete_tenant("red")
        assert await waiting == TEXT
        await site.admin.access.delete_tenant("red")
