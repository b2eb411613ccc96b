"""A task that only a canary has gets the options that the canary's workers announce."""

import asyncio
from typing import Any

import pytest

from quorate import Client, Scheduler
from tests.quorate.application_site import Site, site
from tests.quorate.applications.pipeline_steps import admit, roll_out

__all__ = ["site"]  # a fixture

GENERAL = ("default", 3)


def with_payout(site: Site, key: str | None = None, **options: Any) -> Scheduler:
    app = site.app(key=key)
    site.task(app, "ship", "ship", max_retries=9)

    @app.task("payout", **options)
    async def payout() -> None:
        site.ran.append("paid")
        raise ValueError("the receipt could not be sent")

    return app


async def start_canary(site: Site, release: str, app: Scheduler, **options: Any) -> None:
    await admit(site.client, app, release)
    await site.start(app, release=release, **options)


async def options_of(site: Site, task: str = "payout", **options: Any) -> tuple[str, int]:
    """Returns the queue and `max_retries` of a job that has only the given options."""
    body = {"name": task, "delay_seconds": 3600, **options}
    job = await site.client.transport.json("POST", "/v1/jobs", body)
    view = await site.client.jobs.get(job["job_id"])
    return view.queue, view.max_retries


@pytest.mark.parametrize("setup", ["later release", "first release", "tenant"])
async def test_two_jobs_without_retries_pay_twice(site: Site, setup: str) -> None:
    key = None
    if setup == "tenant":
        async with Client(site.url, key=(await site.client.access.init()).key) as admin:
            key = (await admin.access.create("red", "admin", tenant="red")).key
        site.client = site.app(key=key).client
    if setup != "first release":
        site.task(old := site.app(key=key), "ship", "ship")
        await roll_out(site, "1", old)
    await start_canary(site, "2", with_payout(site, key, max_retries=0))
    for _ in range(2):
        await site.client.transport.json("POST", "/v1/jobs", {"name": "payout"})
    await site.until_all_jobs_end()
    assert site.ran == ["paid", "paid"]


async def test_the_options_last_until_the_canary_is_withdrawn_or_promoted(site: Site) -> None:
    await roll_out(site, "1", site.with_tasks("ship"))
    await admit(site.client, with_payout(site, max_retries=7), "2")  # as the runner sees it
    assert await options_of(site) == GENERAL
    await site.start(with_payout(site, max_retries=0), release="2")
    assert await options_of(site) == ("default", 0)
    assert await options_of(site, "ship") == GENERAL
    await start_canary(site, "3", with_payout(site, max_retries=1))
    assert await options_of(site) == ("default", 1)
    await site.client.apps.retire("shop", "3")
    assert await options_of(site) == ("default", 0)
    await site.client.apps.retire("shop", "2")
    for worker in site.workers[1:]:
        await site.stop(worker)
    await asyncio.sleep(5)
    assert await options_of(site) == GENERAL
    await start_canary(site, "4", with_payout(site, max_retries=2))
    await site.client.apps.promote("shop", "4")
    await asyncio.sleep(5)
    assert [await options_of(site), await options_of(site, "ship")] == [
        ("default", 2),
        ("default", 9),
    ]


@pytest.mark.parametrize("end", ["withdrawn", "overtaken", "rolled back"])
async def test_a_former_canary_keeps_its_options_while_it_has_workers(site: Site, end: str) -> None:
    await roll_out(site, "1", old := site.with_tasks("ship"))
    await start_canary(site, "2", with_payout(site, max_retries=0))
    canary = site.workers[-1]
    if end == "withdrawn":
        await site.client.apps.retire("shop", "2")
    elif end == "rolled back":
        await site.client.apps.promote("shop", "2")
        await site.client.apps.promote("shop", "1")
    else:
        await start_canary(site, "3", old)
        await site.client.apps.promote("shop", "3")
    await site.client.transport.json("POST", "/v1/jobs", {"name": "payout"})
    await site.until_all_jobs_end()
    assert site.ran == ["paid"]
    await site.stop(canary)
    await asyncio.sleep(5)
    assert await options_of(site) == GENERAL


async def test_a_new_queue_of_the_current_release_does_not_drop_the_options(site: Site) -> None:
    await roll_out(site, "1", old := site.with_tasks("ship"))
    await start_canary(site, "2", with_payout(site, max_retries=0))
    await site.start(old, release="1", queues=["host-7"])
    assert await options_of(site) == ("default", 0)


async def test_the_queue_applies_only_while_a_worker_serves_it(site: Site) -> None:
    await roll_out(site, "1", site.with_tasks("ship"))
    new = with_payout(site, max_retries=0, queue="money")
    await start_canary(site, "2", new, queues=["default"])
    assert await options_of(site) == ("default", 0)
    worker = await site.start(new, release="2", queues=["money"])
    assert await options_of(site) == ("money", 0)
    await site.stop(worker)
    assert await options_of(site) == ("default", 0)


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.usefixtures("may_share_tasks")
async def test_the_declaration_of_another_program_wins(site: Site, is_first: bool) -> None:
    site.task(program := site.app("billing"), "payout", "other", max_retries=5)
    await roll_out(site, "1", site.with_tasks("ship"))
    if is_first:
        await site.start(program)
    await start_canary(site, "2", with_payout(site, max_retries=0, queue="money"))
    if not is_first:
        await site.start(program)
    await asyncio.sleep(2)
    assert await options_of(site) == ("default", 5)
    assert await options_of(site, queue="money") == ("money", 0)
    await site.client.apps.retire("shop", "2")
    assert await options_of(site) == ("default", 5)


async def test_deleting_the_application_deletes_the_options(site: Site) -> None:
    await start_canary(site, "1", with_payout(site, max_retries=0))
    await site.stop(site.workers[0])
    assert await options_of(site) == ("default", 0)
    await site.client.apps.delete("shop")
    assert await options_of(site) == GENERAL
