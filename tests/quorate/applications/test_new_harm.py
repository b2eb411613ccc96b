"""Only new harm stops a deploy, `--let-wait` drops nothing, and nobody waits needlessly."""

import asyncio
from typing import Annotated, Any, Literal

import pytest
from pydantic import AfterValidator, BeforeValidator

from quorate import Context, NonRetryable, Scheduler
from quorate.cli.plan_output import plan_lines, refusal
from quorate.deploys.deploying import deploy
from quorate.deploys.plan import plan_deploy
from quorate.errors import Conflict, ResultTimeout
from tests.quorate.application_site import Site, site
from tests.quorate.applications.contract_tasks import PartialRefund, Refund, declare, model, taking
from tests.quorate.applications.pipeline_steps import code, findings

__all__ = ["site"]  # a fixture


@pytest.mark.parametrize("is_tenant", [False, True])
async def test_jobs_wait_through_the_deploys_after_a_rollback(site: Site, is_tenant: bool) -> None:
    key = None
    if is_tenant:
        admin = site.app(key=(await site.client.access.init()).key).client
        key = (await admin.access.create("red", "admin", tenant="red")).key
    old = code(site, Refund, key)
    new = code(site, PartialRefund, key)
    await deploy(old, old.client, release="v1", strict=False)
    await deploy(new, old.client, release="v2")
    job = await new.tasks["work"].submit(PartialRefund(1, 500))
    await deploy(old, old.client, release="v1", strict=False)
    assert await findings(old) == {"arguments:work": "info"}
    await deploy(old, old.client, release="v3")
    await site.start(old, release="v3")
    await asyncio.sleep(5)
    assert await findings(code(site, Refund | None, key)) == {"arguments:work": "info"}
    await deploy(new, old.client, release="v4")
    await site.start(new, release="v4")
    assert await job.result(10) == {"order": 1, "cents": 500}


async def test_one_flag_deploys_and_drops_nothing(site: Site) -> None:
    old = code(site, PartialRefund)
    new = code(site, Refund)
    await deploy(old, site.client, release="v1")
    job = await old.tasks["work"].submit(PartialRefund(1, 500))
    with pytest.raises(Conflict, match="arguments:work, callers:work"):
        await deploy(new, site.client, release="v2")
    text = refusal((await plan_deploy(new, site.client)).findings)
    assert text.endswith("the command with --let-wait") and "will be dropped" in text
    assert not (await deploy(new, site.client, release="v2", let_wait=True)).accepted
    await site.start(new, release="v2")
    await asyncio.sleep(40)
    assert "already incompatible" in "".join(plan_lines(await plan_deploy(new, site.client)))
    await site.start(old, release="v1")
    assert await job.result(10) == {"order": 1, "cents": 500}


def below_ten(value: int) -> int:
    if value >= 10:
        raise ValueError("too large")
    return value


SMALL = Annotated[int, AfterValidator(below_ten)]


@pytest.mark.parametrize("place", ["argument", "field", "named field", "union"])
@pytest.mark.parametrize(
    ("old", "new", "value", "severity"),
    [
        (int, int, "five", "info"),
        (SMALL, SMALL, "five", "info"),
        (int, SMALL, 50, "error"),
        (Annotated[int, BeforeValidator(len)], int, "five", "error"),
    ],
)
async def test_a_malformed_job_is_told_from_a_changed_validator(
    site: Site, old: Any, new: Any, value: Any, severity: str, place: str
) -> None:
    if place != "argument":
        old, new = (model("Order", [("count", kind)]) for kind in (old, new))
        value = {"count": value}
    if place == "named field":
        value = {"value": value}
    if place == "union":
        old, new = (kind | Refund for kind in (old, new))
    await deploy(code(site, old), site.client, release="v1")
    await site.client.submit("work", value)
    assert await findings(code(site, new)) == {"arguments:work": severity}
    if severity == "error":  # The job would fail instead of waiting.
        with pytest.raises(Conflict, match="arguments:work"):
            await deploy(code(site, new), site.client, release="v2", let_wait=True)


async def test_the_work_of_a_removed_task_stops_only_one_deploy(site: Site) -> None:
    old = site.with_tasks("pack", "ship", "clean")
    new = site.with_tasks("pack")
    pack, ship, clean = old.tasks.values()
    old.every("1h")(clean)
    flow = old.workflow("sales")
    flow.add(ship)
    await deploy(old, site.client, release="v1")
    await site.client.schedules.trigger("clean")
    await ship.submit()
    await pack.submit(on_success=ship.job({}))
    await pack.submit(release="v1")
    await flow.submit()
    await site.client.schedules.put("daily", "ship", every="1d")
    expected = ["jobs:ship", "jobs:pack", "release:pack", "run:sales", "schedule:daily"]
    assert dict.fromkeys(expected, "error").items() <= (await findings(new)).items()
    with pytest.raises(Conflict, match=r"accepted: schedule:daily$"):
        await deploy(new, site.client, release="v2", let_wait=True)
    await deploy(new, site.client, release="v2", let_wait=True, accept=["schedule:daily"])
    await asyncio.sleep(5)
    for release in ("v3", "v4"):
        assert await findings(new) == dict.fromkeys(expected, "info")
        await deploy(new, site.client, release=release)


@pytest.mark.parametrize("is_dead", [False, True])
async def test_a_renamed_step_stops_only_one_deploy(site: Site, is_dead: bool) -> None:
    def paying(step: str) -> Scheduler:
        @(app := site.app()).task(max_retries=0)
        async def pay(ctx: Context) -> None:
            await ctx.run(step, asyncio.sleep, 0)
            if is_dead:
                raise NonRetryable("declined")
            await ctx.sleep("rest", "1d")

        return app

    old = paying("charge")
    new = paying("bill")
    await deploy(old, site.client, release="v1")
    worker = await site.start(old, release="v1")
    job = await old.tasks["pay"].submit()
    await asyncio.sleep(5)
    await site.stop(worker)
    assert (await site.client.jobs.get(job.id)).finished == is_dead
    assert await findings(new) == {"function:pay": "error"}
    for release in ("v2", "v3"):
        await deploy(new, site.client, release=release, let_wait=release == "v2")
        await site.start(new, release=release)
        await asyncio.sleep(15)
        assert await findings(new) == {"function:pay": "info"}


@pytest.mark.parametrize("has_run", [False, True])
async def test_reverting_a_release(site: Site, has_run: bool) -> None:
    def returning(kind: Any) -> Scheduler:
        function = taking(kind)
        function.__annotations__["return"] = kind
        return declare(site.app(), function).app

    await deploy(returning(Refund), site.client, release="v1")
    await deploy(returning(PartialRefund), site.client, release="v2")
    if has_run:
        await site.stop(await site.start(returning(PartialRefund), release="v2"))
    plan = await plan_deploy(returning(Refund), site.client, release="v3")
    assert [each.id for each in plan.findings if not each.can_wait] == ["results:work"] * has_run


def optional(value: Literal["a"] = "a") -> None: ...


@pytest.mark.parametrize("function", [taking(Literal["a", "b"]), optional, taking(str | None)])
async def test_a_wider_task_does_not_need_the_old_release(site: Site, function: Any) -> None:
    old = code(site, Literal["a"])
    for release, app in ("v1", old), ("v2", declare(site.app(), function).app):
        await deploy(app, site.client, release=release)
        await site.start(app, release=release)
    await old.tasks["work"].submit("a", delay="3d")
    assert (await site.client.apps.retire("shop")).releases[1].can_stop


async def test_nobody_waits_for_a_release_without_workers(site: Site) -> None:
    old = code(site, int | str)
    for release, app in ("v1", old), ("v2", code(site, int)):
        await deploy(app, site.client, release=release, let_wait=True)
        await site.start(app, release=release)
    await old.tasks["work"].submit("a", delay="3d")
    await site.client.apps.retire("shop")
    with pytest.raises(ResultTimeout):
        await site.client.apps.wait_drained("shop", timeout=1)
    await site.stop(site.workers[0])
    assert (await site.client.apps.wait_drained("shop", timeout=1)).releases[1].needed_by
