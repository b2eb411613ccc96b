"""A submission does not silently get a job that no live code can run."""

import asyncio
from dataclasses import dataclass
from typing import Any

import pytest

from quorate import Context
from quorate.deploys.deploying import deploy
from quorate.errors import Conflict
from tests.quorate.application_site import Site, site

__all__ = ["site"]  # a fixture


@dataclass
class TracedUser:
    id: int
    trace: str = ""


@dataclass
class User:
    id: int


def old_task(site: Site) -> Any:
    @site.app().task()
    async def sync(user: TracedUser) -> str:
        return "old"

    return sync


def new_task(site: Site) -> Any:
    @site.app().task()
    async def sync(user: User) -> str:
        return "new"

    return sync


async def stuck_job(site: Site, new: Any) -> Any:
    await site.start(new.app, release="2")
    job = await old_task(site).submit(TracedUser(1, "abc"), key="user-1")
    await asyncio.sleep(2)
    return job


@pytest.mark.parametrize("is_deployed", [False, True])
async def test_an_unfit_job_refuses_submissions_of_its_key(site: Site, is_deployed: bool) -> None:
    new = new_task(site)
    if is_deployed:
        await deploy(new.app, site.client, release="2")
    job = await stuck_job(site, new)
    for _ in range(3):
        with pytest.raises(Conflict, match=f"quorate jobs change {job.id} --payload"):
            await new.submit(User(1), key="user-1")
    await site.client.jobs.change(job.id, payload={"id": 1})
    assert (await new.submit(User(1), key="user-1")).id == job.id
    assert await job.result(10) == "new"


async def test_a_cancellation_frees_the_key(site: Site) -> None:
    new = new_task(site)
    await (await stuck_job(site, new)).cancel()
    assert await (await new.submit(User(1), key="user-1")).result(10) == "new"


async def test_the_other_jobs_of_a_batch_are_accepted(site: Site) -> None:
    job = await stuck_job(site, new_task(site))
    jobs = [{"name": "sync", "payload": {"id": n}, "unique_key": f"user-{n}"} for n in (2, 1)]
    answer = await site.client.transport.json("POST", "/v1/jobs/batch", {"jobs": jobs})
    (error,) = answer["errors"]
    assert (error["index"], error["code"]) == (1, "conflict")
    assert f"Job {job.id} " in error["detail"]
    assert answer["ids"][0] is not None


async def test_a_caller_that_is_ahead_of_the_workers_gets_its_job(site: Site) -> None:
    job = await stuck_job(site, new_task(site))
    assert (await old_task(site).submit(TracedUser(1, "abc"), key="user-1")).id == job.id


async def test_a_replacement_runs(site: Site) -> None:
    new = new_task(site)
    await stuck_job(site, new)
    job = await new.submit(User(1), key="user-1", on_conflict="replace")
    assert await job.result(30) == "new"


async def test_a_job_that_waits_for_a_busy_worker_that_fits_is_returned(site: Site) -> None:
    old, new = old_task(site), new_task(site)

    @old.app.task()
    async def block() -> None:
        await asyncio.sleep(10)

    await site.start(old.app, release="1", slots=1)
    await block.submit()
    job = await stuck_job(site, new)
    assert (await new.submit(User(1), key="user-1")).id == job.id
    assert await job.result(30) == "old"


async def test_a_stopped_function_refuses_submissions_of_its_key(site: Site) -> None:
    app = site.app()

    async def fetch() -> dict[str, str]:
        return {}

    @app.task(on_error="stop")
    async def notify(ctx: Context) -> str:
        return (await ctx.run("fetch", fetch))["mail"]

    await site.start(app)
    job = await notify.submit(key="user-1")
    await asyncio.sleep(2)
    with pytest.raises(Conflict, match=f"has stopped.*quorate why {job.id}"):
        await notify.submit(key="user-1")


async def test_a_function_that_a_fix_has_resumed_is_returned_between_workers(site: Site) -> None:
    async def fetch() -> dict[str, str]:
        return {}

    def release(is_fixed: bool) -> Any:
        @site.app().task()
        async def notify(ctx: Context) -> None:
            user = await ctx.run("fetch", fetch)
            await ctx.sleep("rest", 3600 if is_fixed else int(user["pause"]))

        return notify

    broken, fixed = release(is_fixed=False), release(is_fixed=True)
    worker = await site.start(broken.app, release="1")
    job = await broken.submit(key="user-1")
    await asyncio.sleep(2)
    await site.stop(worker)
    worker = await site.start(fixed.app, release="2")
    await asyncio.sleep(60)
    await site.stop(worker)
    assert (await fixed.submit(key="user-1")).id == job.id
