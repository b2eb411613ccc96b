"""The `max_retries=0` of the code that runs a job wins, unless the submission has set its own."""

import asyncio
from functools import partial
from typing import Any

import pytest

from cluster.services.jobs import declared_task_defaults
from quorate import Context, Scheduler
from tests.quorate.application_site import Site, site
from tests.quorate.applications.pipeline_steps import admit, roll_out

__all__ = ["site"]  # a fixture


def with_payout(site: Site, **options: Any) -> Scheduler:
    """`site.ran` gets the `max_retries` that each attempt sees."""
    app = site.app()
    site.task(app, "ship", "ship")

    @app.task("payout", **options)
    async def payout(ctx: Context, job: Any = None) -> None:
        site.ran.append(ctx.max_retries)
        raise ValueError("the receipt could not be sent")

    return app


async def start_canary(site: Site, old: Scheduler, **options: Any) -> None:
    """The old release stays current, and only a canary that declares 0 has a worker."""
    await roll_out(site, "1", old)
    await site.stop(site.workers[0])
    new = with_payout(site, max_retries=0)
    new.schedules = old.schedules
    await admit(site.client, new, "2")
    await site.start(new, release="2", **options)


async def submit(site: Site, way: str, count: int, **options: Any) -> None:
    job = {"name": "payout", **options}
    post = site.client.transport.json
    if way == "single":
        await asyncio.gather(*(post("POST", "/v1/jobs", job) for _ in range(count)))
    elif way == "batch":
        await post("POST", "/v1/jobs/batch", {"jobs": [job] * count})
    elif way == "compact":
        await site.app("caller").submit_many([job] * count)
    elif way == "follow-up":
        await post(
            "POST", "/v1/jobs/batch", {"jobs": [{"name": "ship", "on_success": job}] * count}
        )
    elif way == "step":
        steps = [{"id": f"step{number}", **job} for number in range(count)]
        await post("POST", "/v1/workflows", {"name": "salaries", "steps": steps})
    else:
        await post("POST", "/v1/schedules", {"id": "pay", "every_seconds": 86_400, **job})
        for _ in range(count):
            await site.client.schedules.trigger("pay", overlap="allow_all")


def attempts(site: Site) -> list[Any]:
    return [each for each in site.ran if isinstance(each, int)]


WAYS = ["single", "batch", "compact", "follow-up", "step", "schedule"]


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(("options", "seen"), [({}, [0]), ({"max_retries": 3}, [3] * 4)])
@pytest.mark.parametrize("is_declared", [True, False])
async def test_only_a_submissions_own_retries_outrank_the_code(
    site: Site, way: str, options: dict[str, int], seen: list[int], is_declared: bool
) -> None:
    if is_declared:
        await start_canary(site, with_payout(site, max_retries=5))
    await submit(site, way, 20, **options)
    if not is_declared:
        await site.start(with_payout(site, max_retries=0))
    await site.until_all_jobs_end()
    assert attempts(site) == seen * 20


@pytest.mark.parametrize("protocol", ["stream", "poll"])
@pytest.mark.parametrize("old_options", [{}, {"max_retries": 5}])
async def test_a_job_of_the_old_web_process_pays_once_on_the_canary(
    site: Site, old_options: dict[str, int], protocol: str
) -> None:
    await start_canary(site, old := with_payout(site, **old_options), protocol=protocol)
    job = await old.tasks["payout"].submit()
    await site.until_all_jobs_end()
    assert site.ran == [0]
    view = await site.client.jobs.get(job.id)
    assert (view.status, view.max_retries) == ("failed", 0)


@pytest.mark.parametrize(("options", "seen"), [({}, [0]), ({"max_retries": 1}, [1, 1])])
async def test_a_declared_schedule_of_the_old_release_follows_the_same_rule(
    site: Site, options: dict[str, int], seen: list[int]
) -> None:
    old = with_payout(site, max_retries=5)
    old.cron("0 0 1 7 *", id="pay", **options)(old.tasks["payout"])
    await start_canary(site, old)
    await site.client.schedules.trigger("pay")
    await site.until_all_jobs_end()
    assert site.ran == seen


async def test_the_retries_that_an_operator_sets_apply(site: Site) -> None:
    await start_canary(site, old := with_payout(site))
    job = await old.tasks["payout"].submit()
    await site.until_all_jobs_end()
    await site.client.jobs.retry(job.id, max_retries=1)
    await site.until_all_jobs_end()
    assert site.ran == [0, 1, 1]


FOLLOWED = {"name": "payout", "max_retries": 1, "on_failure": {"name": "ship", "max_retries": 2}}


@pytest.mark.parametrize(
    "work", [FOLLOWED, {"workflow": {"name": "salaries", "steps": [{"id": "pay", **FOLLOWED}]}}]
)
async def test_a_schedule_from_level_17_is_unchanged_and_keeps_its_own_retries(
    site: Site, work: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    put = partial(site.client.transport.json, "PUT", "/v1/schedules/pay")
    with monkeypatch.context() as below_level_18:
        below_level_18.setattr(declared_task_defaults, "are_own_retries", lambda *_: False)
        await put({"every_seconds": 86_400, **work})
    version = (await site.client.schedules.get("pay")).version
    await put({"every_seconds": 86_400, **work})
    assert (await site.client.schedules.get("pay")).version == version
    await site.start(with_payout(site, max_retries=0))
    await asyncio.sleep(15)
    version = (await site.client.schedules.get("pay")).version
    await site.client.schedules.trigger("pay")
    await site.until_all_jobs_end()
    assert attempts(site) == [1, 1]
    assert (await site.client.schedules.get("pay")).version == version


async def test_a_deploy_gives_a_declared_schedule_from_level_17_its_own_retries(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = with_payout(site, max_retries=0)
    app.cron("0 0 1 7 *", id="pay", max_retries=1)(app.tasks["payout"])
    with monkeypatch.context() as below_level_18:
        below_level_18.setattr(declared_task_defaults, "are_own_retries", lambda *_: False)
        await roll_out(site, "1", app)
    await roll_out(site, "2", app)
    await site.client.schedules.trigger("pay")
    await site.until_all_jobs_end()
    assert site.ran == [1, 1]
