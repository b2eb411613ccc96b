"""A faulty new release does not use up a job's retries, and a hotfix gets the retries."""

import asyncio
from collections import Counter

import pytest

from quorate import Retry, Worker
from quorate.deploys.deploying import deploy
from tests.quorate.application_site import Site, site

__all__ = ["site"]


async def start(
    site: Site, release: str, *, is_faulty: bool = False, is_deployed: bool = False
) -> Worker:
    app = site.app()

    @app.task(max_retries=1, retry=Retry(strategy="fixed", base_seconds=5, jitter=False))
    async def ship() -> None:
        site.ran.append(release)
        if is_faulty:
            raise ValueError("a bug")

    @app.task()
    async def ping() -> None:
        """Its successes keep a faulty worker from being deprioritised."""

    if is_deployed:
        await deploy(app, site.client, release=release)
    return await site.start(app, release=release, slots=8)


@pytest.mark.parametrize("is_deployed", [False, True])
@pytest.mark.parametrize("pause_s", [0, 0.5])
async def test_retries_reach_the_healthy_workers(
    site: Site, is_deployed: bool, pause_s: float
) -> None:
    for _ in range(3):
        await start(site, "v1", is_deployed=is_deployed)
    await start(site, "v2", is_faulty=True, is_deployed=is_deployed)
    for _ in range(20):
        await site.client.submit("ship", delay=5)  # New jobs and retries share their line.
        await site.client.submit("ping", delay=5)
        await asyncio.sleep(pause_s)
    await asyncio.sleep(20)
    assert "v2" in site.ran
    assert Counter(site.ran)["v1"] == 20


@pytest.mark.parametrize("has_left", [False, True])
async def test_a_job_that_failed_on_an_earlier_release_prefers_the_hotfix(
    site: Site, has_left: bool
) -> None:
    first = await start(site, "v1", is_faulty=True)
    for _ in range(2):
        await site.client.submit("ship")
    await asyncio.sleep(1)
    await start(site, "v1", is_faulty=True)
    await start(site, "v2")
    if has_left:
        await site.stop(first)
    assert await site.during(10) == {"v2": 2}


async def test_the_release_of_a_failure_is_known_after_its_worker_has_left(site: Site) -> None:
    await start(site, "v1")
    first = await start(site, "v2", is_faulty=True)
    for _ in range(2):
        await site.client.submit("ship")
    await asyncio.sleep(1)
    await start(site, "v2", is_faulty=True)
    await site.stop(first)
    assert await site.during(10) == {"v1": 1, "v2": 1}


async def test_a_replay_by_hand_prefers_the_current_release(site: Site) -> None:
    await start(site, "v1")
    await start(site, "v2", is_faulty=True)
    await site.client.submit("ship", max_retries=0)
    await asyncio.sleep(1)
    await site.client.dlq.replay()
    await asyncio.sleep(1)
    assert site.ran == ["v2", "v2"]


async def test_a_retired_release_gets_no_retries(site: Site) -> None:
    await start(site, "v1", is_deployed=True)
    await start(site, "v2", is_faulty=True, is_deployed=True)
    await site.client.apps.retire("shop", "v1")
    await site.client.submit("ship")
    await asyncio.sleep(10)
    assert site.ran == ["v2", "v2"]
