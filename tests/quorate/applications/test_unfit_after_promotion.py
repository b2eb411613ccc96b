"""`apps promote` names the stored work that fits no worker of the new release."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from quorate import Client, Scheduler
from quorate.cli import main
from tests.nightly import size
from tests.quorate.application_site import Site, site
from tests.quorate.applications.pipeline_steps import admit, code, replace_workers, roll_out

__all__ = ["site"]  # a fixture

Promote = Callable[[str], Awaitable[tuple[int, str]]]


@pytest.fixture
def promote(site: Site, capsys: pytest.CaptureFixture[str]) -> Promote:
    async def run(line: str) -> tuple[int, str]:
        argv = ["apps", "promote", "shop", *line.split(), "--nodes", site.url, "--no-json"]
        exit_code = await asyncio.to_thread(main, argv)
        return exit_code, "".join(capsys.readouterr())

    return run


async def unfit(site: Site, release: str, *pools: Scheduler, **options: Any) -> dict[str, str]:
    """Rolls out the pools, if there are any, and returns the severities by id."""
    if pools:
        await admit(site.client, pools[0], release)
        await replace_workers(site, release, *pools)
    done = await site.client.apps.promote("shop", release, **options)
    assert done.unfit is not None
    return {each.id: each.severity for each in done.unfit}


def pipeline(site: Site, *steps: str, continues: bool = False) -> Scheduler:
    app = site.app()
    flow = app.workflow("sales", continue_runs=continues)

    async def work(step: str) -> None:
        await asyncio.sleep(20 if step == "load" else 0)
        site.ran.append(step)

    task = app.task()(work)
    last: Any = ()
    for step in steps:
        last = flow.add(task, step, after=last, payload=step)
    app.every("1m", id="often")(flow)
    return app


async def replace_workers_during_a_run(site: Site, *, continues: bool) -> None:
    await roll_out(site, "1", pipeline(site, "extract", "load"))
    new = pipeline(site, "extract", "load", "report", continues=continues)
    await admit(site.client, new, "2")
    await site.client.schedules.trigger("often")
    await asyncio.sleep(5)
    await replace_workers(site, "2", new)


async def test_a_run_that_began_after_the_admission_makes_a_strict_promotion_red(
    site: Site, promote: Promote
) -> None:
    await replace_workers_during_a_run(site, continues=False)
    for line, expected in (("2", 3), ("2 --strict", 3), ("2 --let-wait", 0)):
        exit_code, text = await promote(line)
        assert exit_code == expected
        assert "the code has a new step report [run:sales]" in text
        assert "! schedule often starts no further run until run" in text
    assert (await promote("2 --no-strict"))[0] == 0
    assert (await promote("2 --accept run:sales"))[0] == 0
    await site.client.apps.promote("shop", "2")
    await site.start(pipeline(site, "extract", "load"), release="1")
    await asyncio.sleep(30)
    assert await promote("2") == (0, "Release 2 of shop is current.\n")


async def test_with_the_option_the_run_finishes_and_the_schedule_goes_on(site: Site) -> None:
    await replace_workers_during_a_run(site, continues=True)
    assert await unfit(site, "2", accept="skipped:sales") == {}
    runs = size(1, 12)
    await asyncio.sleep(runs * 60 + 30)
    assert site.ran[:2] == ["extract", "load"]
    assert site.ran.count("report") == runs


async def test_a_release_without_the_option_strands_what_its_predecessor_continued(
    site: Site,
) -> None:
    await replace_workers_during_a_run(site, continues=True)
    await site.client.apps.promote("shop", "2", accept="skipped:sales")
    without = pipeline(site, "extract", "load", "report")
    assert await unfit(site, "3", without) == {"run:sales": "error", "schedule:often": "error"}
    assert await unfit(site, "4", without) == {"run:sales": "info", "schedule:often": "info"}


async def test_a_run_that_has_not_started_follows_and_is_not_reported(site: Site) -> None:
    await roll_out(site, "1", pipeline(site, "extract"))
    await site.stop(site.workers[0])
    await site.client.schedules.trigger("often")
    assert await unfit(site, "2", pipeline(site, "extract", "report")) == {}


def pool(site: Site, queue: str, *tasks: str, key: str | None = None) -> Scheduler:
    app = site.app(key=key)
    for name in tasks:
        site.task(app, name, name, queue=queue)
    return app


@pytest.mark.parametrize("tenant", [None, "red"])
async def test_delayed_jobs_of_a_task_that_has_moved_to_another_pool(
    site: Site, tenant: str | None
) -> None:
    key = None
    if tenant:
        async with Client(site.url, key=(await site.client.access.init()).key) as admin:
            key = (await admin.access.create("red", "admin", tenant=tenant)).key
        site.client = site.app(key=key).client
    old = pool(site, "mail", "send", "remind", key=key), pool(site, "video", "cut", key=key)
    await roll_out(site, "1", *old)
    jobs = [await site.client.submit("remind", delay="1d") for _ in range(7)]
    await site.client.submit("send", delay="1d")
    await site.client.submit("foreign", queue="mail", delay="1d")
    new = pool(site, "mail", "send", key=key), pool(site, "video", "cut", "remind", key=key)
    await admit(site.client, new[0], "2")
    await replace_workers(site, "2", *new)
    done = await site.client.apps.promote("shop", "2")
    assert done.findings == []
    ids = ", ".join(each.id for each in jobs[:5])
    assert [(each.id, each.severity, each.text) for each in done.unfit or ()] == [
        (
            "jobs:remind",
            "error",
            f"7 jobs of remind ({ids}, ...): no worker of this release runs remind in the queue "
            "mail",
        )
    ]
    assert await unfit(site, "3", *new) == {"jobs:remind": "info"}


async def test_an_abandoned_queue_keeps_exit_code_1_and_stays_red(
    site: Site, promote: Promote
) -> None:
    await roll_out(site, "1", pool(site, "mail", "send"))
    await site.client.submit("send", delay="1d")
    await admit(site.client, new := pool(site, "post", "send"), "2")
    await replace_workers(site, "2", new)
    lines = "2", "2", "2 --no-strict"
    assert [(await promote(line))[0] for line in lines] == [1, 3, 0]


async def test_jobs_for_an_accepted_idle_pool_are_not_reported(site: Site) -> None:
    app = pool(site, "video", "cut")
    await roll_out(site, "1", app)
    await site.client.submit("cut", delay="1d")
    await admit(site.client, app, "2")
    await site.stop(site.workers[0])
    await site.start(app, release="2", queues=["default"])
    assert await unfit(site, "2", accept=["unserved:video"]) == {}


async def test_follow_ups_and_jobs_that_name_the_old_release(site: Site) -> None:
    await roll_out(site, "1", old := site.with_tasks("ship", "pack", "notify"))
    await old.tasks["ship"].submit(delay="1d", release="1")
    await old.tasks["pack"].submit(delay="1d", on_success=old.tasks["notify"])
    found = await unfit(site, "2", site.with_tasks("ship", "pack"))
    assert found == {"release:ship": "error", "jobs:pack": "error"}


async def test_arguments_count_only_once_a_worker_has_refused_them(site: Site) -> None:
    await roll_out(site, "1", old := code(site, str))
    (task,) = old.tasks.values()
    await task.submit("text", delay=20)
    assert await unfit(site, "2", code(site, int)) == {}
    await asyncio.sleep(30)
    assert await unfit(site, "2") == {f"arguments:{task.name}": "error"}


async def test_the_work_of_a_canary_that_was_never_promoted_counts(site: Site) -> None:
    await roll_out(site, "1", old := site.with_tasks("ship"))
    await admit(site.client, canary := site.with_tasks("ship", "gift"), "2")
    await replace_workers(site, "2", canary)
    await canary.tasks["gift"].submit(delay="1d")
    assert await unfit(site, "3", old) == {"jobs:gift": "error"}
