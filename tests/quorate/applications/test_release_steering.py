"""In a deployed application, the standing of a worker's release decides which jobs it gets."""

import asyncio
from argparse import Namespace
from collections import Counter

import pytest

from quorate import Scheduler
from quorate.cli.apps import _retire
from quorate.deploys.deploying import deploy
from quorate.errors import Conflict
from tests.quorate.application_site import Site, site

__all__ = ["site"]


def release_of(site: Site, release: str, *tasks: str) -> Scheduler:
    app = site.app()
    for name in tasks or ("ship",):

        async def run() -> None:
            site.ran.append(release)
            await asyncio.sleep(1)

        app.task(name)(run)
    return app


async def roll_out(site: Site, release: str, *tasks: str, **options):
    app = release_of(site, release, *tasks)
    await deploy(app, site.client, release=release, **options)
    return await site.start(app, release=release, slots=4)


async def ran(site: Site, count: int, task: str = "ship", **options) -> Counter[str]:
    site.ran.clear()
    for _ in range(count):
        await site.client.submit(task, **options)
    await asyncio.sleep(10)
    return Counter(site.ran)


async def test_an_earlier_release_takes_the_overflow_until_it_is_retired(site: Site) -> None:
    await roll_out(site, "v1", "ship", "old")
    await roll_out(site, "v2", accept=["callers:old"])
    assert await ran(site, 4) == {"v2": 4}
    assert await ran(site, 7) == {"v2": 4, "v1": 3}
    await site.client.apps.retire("shop", "v1")
    assert await ran(site, 7) == {"v2": 7}
    assert await ran(site, 2, "old") == {"v1": 2}
    assert await ran(site, 2, release="v1") == {"v1": 2}


async def test_a_job_waits_for_the_current_release_and_says_why(site: Site) -> None:
    await roll_out(site, "v1")
    worker = await roll_out(site, "v2")
    await site.client.apps.retire("shop", "v1")
    await site.stop(worker)
    job = await site.client.submit("ship")
    assert not await site.during(5)
    assert "release v1 are retired" in (await job.why()).explanation
    assert not (await site.client.apps.get("shop")).releases[-1].can_stop
    await deploy(release_of(site, "v1"), site.client, release="v1")
    await job.result(timeout=5)
    assert site.ran == ["v1"]


async def test_undeployed_code_gets_only_the_jobs_that_name_it(site: Site) -> None:
    await roll_out(site, "v1")
    laptop = release_of(site, "try", "ship", "new")
    await site.start(laptop, release="try", slots=4)
    assert await ran(site, 9) == {"v1": 9}
    assert await ran(site, 1, release="try") == {"try": 1}
    job = await site.client.submit("new")
    assert "has no task new" in (await job.why()).explanation
    await deploy(laptop, site.client, release="try", canary=True)
    await job.result(timeout=5)
    await asyncio.sleep(1)
    assert await ran(site, 4) == {"v1": 2, "try": 2}


@pytest.mark.parametrize("new_queues", [[], ["mail"]])
async def test_the_last_workers_of_a_task_are_not_retired(site: Site, new_queues) -> None:
    await roll_out(site, "v1")
    new = release_of(site, "v2")
    await deploy(new, site.client, release="v2")
    if new_queues:
        await site.start(new, release="v2", queues=new_queues)
    with pytest.raises(Conflict, match="last workers for task ship in queue default"):
        await site.client.apps.retire("shop")
    assert await ran(site, 2) == {"v1": 2}


async def test_retire_waits_for_the_new_workers_but_not_for_a_private_queue(site: Site) -> None:
    await site.start(release_of(site, "v1"), release="v1", queues=["default", "host-1"])
    new = release_of(site, "v2")
    await deploy(new, site.client, release="v2")
    with pytest.raises(Conflict, match="last workers"):
        await _retire(site.client, Namespace(name="shop", retired=None, wait=3))
    args = Namespace(name="shop", retired=None, wait=90)
    retiring = asyncio.create_task(_retire(site.client, args))
    assert await ran(site, 2) == {"v1": 2}
    await site.start(new, release="v2", queues=["default", "host-2"], slots=4)
    await retiring
    assert await ran(site, 7) == {"v2": 7}
