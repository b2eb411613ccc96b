"""`continue_runs=True`: the current release runs the unchanged steps of earlier runs."""

import asyncio
import re
from typing import Any

import pytest

from quorate import Scheduler
from quorate.application.workflow_functions import Flow
from quorate.clients.resources.workflows import Run
from quorate.deploys.plan import plan_deploy
from quorate.errors import Conflict
from tests.quorate.application_site import Site, site
from tests.quorate.applications.pipeline_steps import admit, replace_workers, roll_out

__all__ = ["site"]  # a fixture

OPTION = 'workflow("billing", continue_runs=True)'
SKIPS = ["skipped:billing"]


def billing(
    site: Site, release: str, /, *later: str, continues: bool = False, **options: Any
) -> tuple[Scheduler, Flow]:
    """A fan-out whose second item fails in release 1, and the `later` steps after it."""
    app = site.app()
    flow = app.workflow("billing", continue_runs=continues)

    @flow.task(each=[1, 2, 3], max_retries=0, **options)
    async def charge(item: int) -> None:
        if (release, item) == ("1", 2):
            raise ValueError("declined")
        site.ran.append((release, item))

    last: Any = charge
    for step in later:
        last = flow.add(plain_task(site, app, step, release), step, after=last)
    return app, flow


def plain_task(site: Site, app: Scheduler, name: str, release: str) -> Any:
    async def run() -> None:
        site.ran.append(f"{name} on {release}")

    return app.task(name, queue="later")(run)


async def failed_run(site: Site, **options: Any) -> Run:
    app, flow = billing(site, "1", "report", **options)
    await roll_out(site, "1", app)
    run = await flow.submit()
    assert (await run.wait(30)).status == "failed"
    site.ran.clear()
    return run


async def why_it_waits(site: Site) -> str:
    await asyncio.sleep(5)
    (job,) = (await site.client.jobs.list(status="pending")).items
    return (await site.client.jobs.why(job.job_id)).explanation


@pytest.mark.parametrize("repair", ["workflow", "job"])
async def test_a_failed_item_continues_on_code_with_a_new_step(site: Site, repair: str) -> None:
    run = await failed_run(site)
    new, _ = billing(site, "2", "report", "archive", continues=True)
    assert await skipped_steps(site, new) == ["archive"]
    await roll_out(site, "2", new, accept=SKIPS)
    assert await retry(site, run, repair) == [
        f"Run {run.id} continues with its own graph, and skips: archive."
    ]
    assert (await run.wait(30)).status == "completed"
    assert site.ran == [("2", 2), "report on 2"]


async def skipped_steps(site: Site, app: Scheduler) -> list[str]:
    plan = await plan_deploy(app, site.client, release="next")
    return [each.text.partition("skip: ")[2] for each in plan.findings if each.id in SKIPS]


async def retry(site: Site, run: Run, repair: str) -> list[str]:
    """Returns the warnings, which need a confirmation."""
    path = f"/v1/workflows/{run.id}/retry"
    if repair == "job":
        (letter,) = (await site.client.jobs.list(status="failed")).items
        path = f"/v1/jobs/{letter.job_id}/retry"
    try:
        answer = await site.client.transport.json("POST", path, {})
    except Conflict as refusal:
        assert refusal.preview is not None and (await run.view()).status == "failed"
        await site.client.transport.json("POST", path, {"confirm": refusal.preview.digest})
        return refusal.preview.warnings
    assert "warnings" not in answer
    return []


@pytest.mark.parametrize("repair", ["workflow", "job"])
async def test_without_the_option_a_retry_warns_and_waits_for_it(site: Site, repair: str) -> None:
    run = await failed_run(site)
    await roll_out(site, "2", billing(site, "2", "report", "archive")[0])
    (warning,) = await retry(site, run, repair)
    for text in (warning, await why_it_waits(site)):
        assert "the code has a new step archive" in text
        assert OPTION in text
        assert "--failed" not in text
    await asyncio.sleep(40)
    assert [each.kind for each in await site.client.problems.list()].count("work_stranded") == 1
    assert not site.ran
    await roll_out(
        site, "3", billing(site, "3", "report", "archive", continues=True)[0], accept=SKIPS
    )
    assert (await run.wait(30)).status == "completed"


async def test_a_retry_does_not_warn_if_fitting_code_runs_or_is_only_down(site: Site) -> None:
    run = await failed_run(site)
    await site.stop(site.workers[0])
    assert not (await run.retry(dry_run=True)).preview.warnings
    await roll_out(site, "2", billing(site, "2", "report", "archive")[0])
    await site.start(billing(site, "1", "report")[0], release="1")
    assert not await retry(site, run, "workflow")


@pytest.mark.parametrize("repair", ["workflow", "job"])
async def test_a_run_without_results_takes_the_new_graph(site: Site, repair: str) -> None:
    def sales(release: str, *steps: str) -> tuple[Scheduler, Flow]:
        app = site.app()
        flow = app.workflow("sales")

        @flow.task(max_retries=0)
        async def extract() -> int:
            return 1 // (release == "2")

        for step in steps:
            flow.add(plain_task(site, app, step, release), step, after=extract)
        return app, flow

    old, flow = sales("1")
    await roll_out(site, "1", old)
    run = await flow.submit()
    await run.wait(30)
    await roll_out(site, "2", sales("2", "report")[0])
    warnings = await retry(site, run, repair)
    await asyncio.sleep(15)
    assert (warnings, (await run.view()).status) == ([], "completed")


@pytest.mark.parametrize("repair", ["workflow", "job"])
async def test_a_renamed_step_waits_and_the_advised_rerun_charges_nobody_again(
    site: Site, repair: str
) -> None:
    run = await failed_run(site)
    await roll_out(site, "2", billing(site, "2", "summary", continues=True)[0])
    (warning,) = await retry(site, run, repair)
    assert "will wait at step report" in warning
    for text in (warning, await why_it_waits(site)):
        assert f"`quorate workflows rerun {run.id} --from summary`" in text
    assert site.ran == [("2", 2)]
    await run.rerun("summary")
    assert (await run.wait(30)).status == "completed"
    assert site.ran == [("2", 2), "summary on 2"]


async def test_a_retry_warns_if_its_task_has_moved_to_another_pool(site: Site) -> None:
    run = await failed_run(site)
    moved, _ = billing(site, "2", "report", continues=True, queue="money")
    await admit(site.client, moved, "2")
    await site.stop(site.workers[0])
    await site.start(moved, release="2", queues=["money", "later"])
    await site.client.apps.promote("shop", "2")
    (warning,) = await retry(site, run, "workflow")
    assert "billing.charge has moved to another queue" in warning
    assert f"rerun {run.id} --from charge" in warning


async def test_a_removed_last_step_can_be_skipped_as_advised(site: Site) -> None:
    run = await failed_run(site)
    await roll_out(site, "2", billing(site, "2", continues=True)[0])
    await run.retry(confirm="yes")
    assert re.search(f"workflows mark {run.id} report skipped`", await why_it_waits(site))
    await run.mark("report", "skipped")
    assert (await run.wait(30)).status == "completed"


async def test_a_fan_out_that_newer_code_has_finished_does_not_go_back(
    site: Site,
) -> None:
    run = await failed_run(site)
    new, _ = billing(site, "2", "audit", "report", continues=True)
    assert not await skipped_steps(site, new)
    await roll_out(site, "2", new)
    await run.retry(confirm="yes")
    assert "step report follows charge in the run, and audit in" in await why_it_waits(site)
    await site.start(billing(site, "1", "report")[0], release="1")
    assert f"rerun {run.id} --from report" in await why_it_waits(site)
    assert site.ran == [("2", 2)]
    await run.rerun("report")
    assert (await run.wait(30)).status == "completed"
    assert site.ran == [("2", 2), "audit on 2", "report on 2"]


async def test_a_fan_out_before_a_removed_step_prefers_its_own_release(site: Site) -> None:
    old, flow = billing(site, "0", "report")
    await roll_out(site, "1", billing(site, "1", "report")[0])
    run = await flow.submit()
    await run.wait(30)
    await roll_out(site, "2", billing(site, "2", continues=True)[0])
    await site.start(old, release="1", slots=1)
    site.ran.clear()
    assert not await retry(site, run, "workflow")
    assert (await run.wait(30)).status == "completed"
    assert site.ran == [("0", 2), "report on 0"]


def orders(site: Site, release: str, *, is_split: bool, continues: bool) -> tuple[Scheduler, Flow]:
    """The payout is a step of its own, or a part of `ship`, which fails during an outage."""
    app = site.app()
    flow = app.workflow("billing", continue_runs=continues)

    @flow.task()
    async def fetch() -> None: ...

    @flow.task(after=fetch, max_retries=0)
    async def ship() -> None:
        if "outage" in site.ran:
            raise ValueError("the carrier is down")
        site.ran.extend([f"ship on {release}"] + [f"paid on {release}"] * (not is_split))

    if is_split:

        @flow.task(after=ship)
        async def payout() -> None:
            site.ran.append(f"paid on {release}")

    app.cron("0 2 1 1 *")(flow)
    return app, flow


async def failed_order(site: Site, flow: Flow, start: str = "schedule") -> Run:
    site.ran.append("outage")
    await (site.client.schedules.trigger("billing") if start == "schedule" else flow.submit())
    await asyncio.sleep(5)
    (failed,) = (await site.client.workflows.list(status="failed")).items
    site.ran.clear()
    return Run(site.client.workflows, failed.id)


@pytest.mark.parametrize("start", ["schedule", "submission"])
@pytest.mark.parametrize("is_split", [True, False])
@pytest.mark.parametrize("rollback", ["promotion", "pipeline"])
async def test_a_rollback_continues_no_run_of_the_later_release(
    site: Site, start: str, is_split: bool, rollback: str
) -> None:
    first, _ = orders(site, "1", is_split=not is_split, continues=True)
    second, flow = orders(site, "2", is_split=is_split, continues=False)
    await roll_out(site, "1", first)
    await roll_out(site, "2", second)
    run = await failed_order(site, flow, start)
    if rollback == "pipeline":
        await admit(site.client, first, "1")
    await replace_workers(site, "1", first)
    await site.client.apps.promote("shop", "1")
    (warning,) = await retry(site, run, "workflow")
    assert "will wait at step ship" in warning
    assert OPTION not in warning
    assert not await site.during(10)
    await site.start(second, release="2")
    assert (await run.wait(30)).status == "completed"
    assert site.ran == ["ship on 2", "paid on 2"]


async def test_a_run_that_needs_a_merged_step_stays_on_its_own_release(site: Site) -> None:
    first, flow = orders(site, "1", is_split=True, continues=True)
    await roll_out(site, "1", first)
    run = await failed_order(site, flow)
    await roll_out(site, "2", orders(site, "2", is_split=False, continues=True)[0])
    (warning,) = await retry(site, run, "workflow")
    assert OPTION not in warning
    assert not await site.during(10)
    await site.start(first, release="1")
    assert (await run.wait(30)).status == "completed"
    assert site.ran == ["ship on 1", "paid on 1"]


async def test_a_release_that_drops_the_option_holds_earlier_runs_for_good(site: Site) -> None:
    first, flow = orders(site, "1", is_split=False, continues=True)
    await roll_out(site, "1", first)
    run = await failed_order(site, flow)
    await roll_out(site, "2", orders(site, "2", is_split=True, continues=False)[0])
    (before,) = (await run.retry(dry_run=True)).preview.warnings
    await roll_out(site, "3", orders(site, "3", is_split=True, continues=True)[0])
    (after,) = await retry(site, run, "workflow")
    for text in (before, after, await why_it_waits(site)):
        assert f"rerun {run.id} --from ship" in text
    assert not site.ran
    await run.rerun("ship")
    assert (await run.wait(30)).status == "completed"
    assert site.ran == ["ship on 3", "paid on 3"]


@pytest.mark.parametrize("start", ["schedule", "submission"])
async def test_a_revert_continues_no_run_of_the_reverted_release(site: Site, start: str) -> None:
    await roll_out(site, "1", orders(site, "1", is_split=True, continues=True)[0])
    second, flow = orders(site, "2", is_split=False, continues=False)
    await roll_out(site, "2", second)
    run = await failed_order(site, flow, start)
    await roll_out(site, "3", orders(site, "3", is_split=True, continues=True)[0])
    (warning,) = await retry(site, run, "workflow")
    assert f"rerun {run.id} --from ship" in warning
    assert not await site.during(10)
    await site.start(second, release="2")
    assert (await run.wait(30)).status == "completed"
    assert site.ran == ["ship on 2", "paid on 2"]


async def test_a_withdrawn_canary_holds_no_run(site: Site) -> None:
    run = await failed_run(site, continues=True)
    await admit(site.client, billing(site, "2", "summary")[0], "2")
    await site.client.apps.retire("shop", "2")
    await roll_out(
        site, "3", billing(site, "3", "report", "archive", continues=True)[0], accept=SKIPS
    )
    await run.retry(confirm="yes")
    assert (await run.wait(30)).status == "completed"
    assert site.ran == [("3", 2), "report on 3"]


@pytest.mark.parametrize("release", ["1", "3"], ids=["rollback", "revert"])
async def test_restored_code_runs_no_step_that_a_continued_fan_out_has_replaced(
    site: Site, release: str
) -> None:
    run = await failed_run(site, continues=True)
    await roll_out(site, "2", billing(site, "2", continues=True)[0])
    await run.retry(confirm="yes")
    await asyncio.sleep(5)
    await roll_out(site, release, billing(site, release, "report", continues=True)[0])
    assert f"rerun {run.id} --from report --original-graph`" in await why_it_waits(site)
    assert site.ran == [("2", 2)]
    await run.rerun("report", graph="original")
    assert (await run.wait(30)).status == "completed"
    assert site.ran == [("2", 2), f"report on {release}"]


async def test_a_rerun_of_a_graph_that_no_worker_can_run_needs_a_confirmation(site: Site) -> None:
    run = await failed_run(site)
    await roll_out(site, "2", billing(site, "2", "summary")[0])
    with pytest.raises(Conflict, match="will wait at step report"):
        await run.rerun("charge", graph="original")
    assert (await run.view()).status == "failed"
    await site.start(billing(site, "1", "report")[0], release="1")
    await run.rerun("charge", graph="original")


async def test_a_continued_fan_out_can_take_the_graph_of_a_third_release(site: Site) -> None:
    run = await failed_run(site)
    await roll_out(site, "2", billing(site, "2", continues=True)[0])
    await run.retry(confirm="yes")
    await asyncio.sleep(5)
    await roll_out(site, "3", billing(site, "3", "summary", continues=True)[0])
    await run.rerun("summary")
    assert (await run.wait(30)).status == "completed"
    assert site.ran == [("2", 2), "summary on 3"]


async def test_a_rollout_alone_moves_no_fan_out_to_code_that_cannot_end_the_run(site: Site) -> None:
    def slow(release: str, last: str) -> tuple[Scheduler, Flow]:
        app = site.app()
        flow = app.workflow("billing", continue_runs=True)

        @flow.task(each=[1, 2], max_parallel=1)
        async def charge(item: int) -> None:
            site.ran.append((release, item))
            if item == 1:
                await site.client.workflows.pause(run.id)

        flow.add(plain_task(site, app, last, release), last, after=charge)
        return app, flow

    old, flow = slow("1", "report")
    await roll_out(site, "1", old)
    await site.stop(site.workers[0])
    run = await flow.submit()
    await site.start(old, release="1")
    await asyncio.sleep(5)
    await roll_out(site, "2", slow("2", "summary")[0])
    await site.client.workflows.resume(run.id)
    await asyncio.sleep(10)
    assert site.ran == [("1", 1)]
    await site.start(old, release="1")
    assert (await run.wait(30)).status == "completed"
    assert site.ran == [("1", 1), ("1", 2), "report on 1"]


async def test_the_plan_names_the_steps_that_a_failed_run_would_skip(site: Site) -> None:
    await failed_run(site)
    await roll_out(site, "2", billing(site, "2", "report", "archive")[0])
    third, _ = billing(site, "3", "report", "archive", continues=True)
    assert await skipped_steps(site, third) == ["archive"]


async def test_a_step_with_another_input_keeps_the_run_on_its_own_release(site: Site) -> None:
    def sales(release: str) -> tuple[Scheduler, Flow]:
        app = site.app()
        flow = app.workflow("sales", continue_runs=True)

        @flow.task()
        async def connect() -> None: ...

        @flow.task(max_retries=0, after=connect)
        async def extract() -> int:
            return 1 // bool(site.ran)

        if release == "2":

            @flow.task()
            async def dedupe(extract: int) -> int:
                return -extract

            async def load(dedupe: int) -> int:
                return dedupe
        else:

            async def load(extract: int) -> int:
                return extract

        flow.task()(load)
        return app, flow

    old, flow = sales("1")
    await roll_out(site, "1", old)
    run = await flow.submit()
    await run.wait(30)
    await roll_out(site, "2", sales("2")[0])
    site.ran.append("the outage has ended")
    await run.retry(confirm="yes")
    assert "step load follows extract in the run" in await why_it_waits(site)
    await site.start(old, release="1")
    assert await run.result(30) == 1


async def test_a_named_release_still_binds(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QUORATE_RELEASE", "1")
    run = await failed_run(site, release="same")
    await roll_out(
        site, "2", billing(site, "2", "report", "archive", continues=True)[0], accept=SKIPS
    )
    (warning,) = await retry(site, run, "workflow")
    assert "it requires release 1" in warning
    assert not await site.during(10)


async def test_only_the_current_release_continues_runs_and_only_earlier_ones(site: Site) -> None:
    run = await failed_run(site)
    second, _ = billing(site, "2", "report", "archive", continues=True)
    await admit(site.client, second, "2")
    await replace_workers(site, "2", second)
    await run.retry(confirm="yes")
    assert not await site.during(10)
    await site.client.apps.promote("shop", "2", accept=SKIPS)
    assert (await run.wait(30)).status == "completed"
    third, flow = billing(site, "3", "report", "export")
    await admit(site.client, third, "3")
    await flow.submit()
    assert not await site.during(10)


@pytest.mark.parametrize("start", ["schedule", "submission"])
async def test_a_run_that_has_not_started_gets_the_new_step(site: Site, start: str) -> None:
    old, before = billing(site, "0", "report")
    new, after = billing(site, "2", "report", "archive", continues=True)
    for app, flow in ((old, before), (new, after)):
        app.cron("0 2 1 1 *")(flow)
    await roll_out(site, "0", old)
    await site.stop(site.workers[0])
    await (site.client.schedules.trigger("billing") if start == "schedule" else before.submit())
    await roll_out(site, "2", new)
    await asyncio.sleep(15)
    assert site.ran[-2:] == ["report on 2", "archive on 2"]


async def test_another_pool_of_the_release_runs_its_steps(site: Site) -> None:
    run = await failed_run(site)
    main, _ = billing(site, "2", "report", "archive", continues=True)
    only_tasks = site.app()
    for name in ("report", "archive"):
        plain_task(site, only_tasks, name, "2")
    await admit(site.client, main, "2")
    await replace_workers(site, "2", only_tasks)
    await site.start(main, release="2", queues=["default"])
    await site.client.apps.promote("shop", "2", accept=SKIPS)
    await run.retry(confirm="yes")
    assert (await run.wait(30)).status == "completed"


async def test_without_a_deploy_no_run_skips_a_step(site: Site) -> None:
    old, flow = billing(site, "1", "report")
    await site.start(old, release="1", queues=["default"])
    run = await flow.submit()
    assert (await run.wait(30)).status == "failed"
    new, _ = billing(site, "2", "report", "archive", continues=True)
    await replace_workers(site, "2", new)
    assert await skipped_steps(site, new) == ["archive"]
    site.ran.clear()
    (warning,) = await retry(site, run, "workflow")
    assert "new step archive" in warning
    assert f"rerun {run.id} --from" in warning
    assert (await run.wait(120)).status == "failed"
    assert not site.ran
