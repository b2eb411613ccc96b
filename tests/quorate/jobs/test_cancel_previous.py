"""With `on_conflict="cancel_previous"` the latest submission wins, and no two jobs overlap."""

import asyncio
from typing import Any

import pytest

from quorate import BeginAgain, Context, EndedJob, JobCancelled, NonRetryable, Retry, RetryLater
from quorate.testing import eager, simulated
from tests.quorate.locks.locked_bank import Bank, check_state

LATEST: dict[str, Any] = {"key": "site", "on_conflict": "cancel_previous"}


class Deploys(Bank):
    """Version 1 of `deploy` lingers in the way that `wait` names. Its undo takes a minute."""

    def __init__(self) -> None:
        super().__init__()
        self.is_undo_broken = False
        slow = Retry(strategy="fixed", base_seconds=3600, max_seconds=3600)

        @self.app.task(retry=slow)
        async def plain(version: int, seconds: float = 20) -> int:
            self.events.append(("begin", version))
            try:
                await asyncio.sleep(seconds)
            finally:
                await asyncio.sleep(2)
                self.events.append(("end", version))
            return version

        @self.app.task()
        async def upload(version: int, seconds: float = 0) -> int:
            await asyncio.sleep(seconds)
            return await self.apply(version)

        @upload.undo()
        async def remove(job: EndedJob[int]) -> None:
            await self.revert(job.output)

        @self.app.task()
        async def nested(ctx: Context, version: int) -> None:
            await ctx.call("upload", upload, version)
            await ctx.sleep("pause", "30d" if version == 1 else 0)

        @self.app.task(retry=slow)
        async def deploy(ctx: Context, version: int, shape: str, wait: str = "sleep") -> int:
            if shape == "step":
                await ctx.with_options(undo=self.revert).run("apply", self.apply, version)
            elif shape == "nested":
                await ctx.call("nested", nested, version)
            else:
                await ctx.call("upload", upload, version, 30 if shape == "running call" else 0)
            if version > 1:
                return version
            if wait == "question":
                await ctx.ask("Go on?", timeout="30d")
            elif wait == "backoff":
                await ctx.run("flaky", self.fail)
            elif wait == "fail":
                raise NonRetryable("the check has failed")
            await ctx.sleep("soak", "30d")
            return version

        self.plain = plain
        self.deploy = deploy

    async def fail(self) -> None:
        raise ValueError("not yet")

    async def apply(self, version: int) -> int:
        self.events.append(("apply", version))
        return version

    async def revert(self, version: int) -> None:
        await asyncio.sleep(60)
        if self.is_undo_broken:
            raise NonRetryable("the host is gone")
        self.events.append(("revert", version))


@pytest.fixture
def site() -> Deploys:
    return Deploys()


async def test_only_the_last_of_many_submissions_runs(site: Deploys) -> None:
    async with simulated(site.app, nodes=1, workers=2) as world:
        jobs = [await site.plain.submit(1, **LATEST)]
        await world.run(1)
        jobs += [await site.plain.submit(version, **LATEST) for version in (2, 3, 4)]
        check_state(world)
        assert await jobs[3].result() == 4
        with pytest.raises(JobCancelled):
            await jobs[0].result()
        view = await site.app.client.jobs.get(jobs[0].id)
        assert f"job {jobs[1].id}, which has the same key" in str(view.error_message)
        assert [await job.status() for job in jobs[1:3]] == ["cancelled"] * 2
    assert site.events == [("begin", 1), ("end", 1), ("begin", 4), ("end", 4)]


@pytest.mark.parametrize("options", [{}, {"locks": ["db"]}, {"keys": {"team": "web"}}])
async def test_the_last_job_of_a_batch_wins(site: Deploys, options: dict[str, Any]) -> None:
    async with simulated(site.app, nodes=1, workers=2) as world:
        requests = [site.plain.job(version, **LATEST, **options) for version in (1, 2, 3)]
        jobs = await site.app.submit_many(requests)
        await world.run(60)
        check_state(world)
        assert [await job.status() for job in jobs] == ["cancelled", "cancelled", "completed"]
    assert site.events == [("begin", 3), ("end", 3)]


@pytest.mark.parametrize(
    ("shape", "wait"),
    [
        *(("step", wait) for wait in ("sleep", "question", "backoff", "fail")),
        *(("call", wait) for wait in ("sleep", "fail")),
        ("nested", "sleep"),
        ("running call", "sleep"),
    ],
)
async def test_the_new_job_starts_after_the_undos(site: Deploys, shape: str, wait: str) -> None:
    async with simulated(site.app, nodes=1, workers=2) as world:
        await site.deploy.submit(1, shape, wait, **LATEST)
        await world.run(10)
        await site.deploy.submit(2, "step", **LATEST)
        await world.run(40)  # From now on, a second cancellation would end the clean-up.
        last = await site.deploy.submit(3, "step", **LATEST)
        check_state(world)
        assert await last.result(timeout=600) == 3
    assert site.events == [("apply", 1), ("revert", 1), ("apply", 3)]


async def test_the_wait_outlasts_the_cancellation_of_a_waiting_job(site: Deploys) -> None:
    async with simulated(site.app, nodes=1, workers=1) as world:
        await site.deploy.submit(1, "call", **LATEST)
        await world.run(10)
        second = await site.deploy.submit(2, "step", **LATEST)
        await world.run(10)
        await second.cancel()
        await (await site.deploy.submit(3, "step", **LATEST)).result(timeout=600)
    assert site.events == [("apply", 1), ("revert", 1), ("apply", 3)]


@pytest.mark.parametrize("shape", ["step", "call"])
@pytest.mark.parametrize("repair", ["retry", "purge"])
async def test_a_failed_undo_holds_the_new_job(site: Deploys, shape: str, repair: str) -> None:
    site.is_undo_broken = True
    async with simulated(site.app, nodes=1, workers=1) as world:
        client = site.app.client
        await site.deploy.submit(1, shape, **LATEST)
        await world.run(10)
        await site.deploy.submit(2, "step", **LATEST)
        await world.run(600)
        last = await site.deploy.submit(3, "step", **LATEST)
        (letter,) = (await client.jobs.list(status="failed")).items
        assert f"job {letter.id}, a dead letter" in (await client.jobs.why(last.id)).explanation
        site.is_undo_broken = False
        if repair == "retry":
            await client.jobs.retry(letter.id)
        else:
            await client.dlq.purge([letter.id])
        assert await last.result(timeout=600) == 3
        check_state(world)
    reverts = [("revert", 1)] if repair == "retry" else []
    assert site.events == [("apply", 1), *reverts, ("apply", 3)]


@pytest.mark.parametrize("fault", ["kill_leader", "kill_worker"])
async def test_the_order_survives_a_fault(site: Deploys, fault: str) -> None:
    async with simulated(site.app, nodes=3, workers=1) as world:
        await site.deploy.submit(1, "call", **LATEST)
        await world.run(10)
        last = await site.deploy.submit(2, "step", **LATEST)
        await world.run(10)
        getattr(world, fault)()
        assert await last.result(timeout=900) == 2
    assert site.events == [("apply", 1), ("revert", 1), ("apply", 2)]


async def test_a_repeated_request_cancels_nothing(site: Deploys) -> None:
    body = {"name": site.plain.name, "payload": 1, "unique_key": "site"}
    body["on_conflict"] = "cancel_previous"
    async with simulated(site.app, nodes=1, workers=1):
        send = site.app.client.transport.json
        first = await send("POST", "/v1/jobs", body, headers={"Idempotency-Key": "one"})
        newer = await site.plain.submit(2, **LATEST)
        again = await send("POST", "/v1/jobs", body, headers={"Idempotency-Key": "one"})
        assert again["job_id"] == first["job_id"]
        assert await newer.result() == 2


@pytest.mark.parametrize("place", ["step", "ctx.submit", "between steps"])
@pytest.mark.parametrize("pause", ["6h", "30d"])
async def test_a_replay_cancels_nothing(site: Deploys, place: str, pause: str) -> None:
    @site.app.task()
    async def parent(ctx: Context) -> None:
        if place == "step":
            await ctx.run("submit", site.plain.submit, 1, **LATEST)
        elif place == "ctx.submit":
            await ctx.submit("submit", site.plain, 1, **LATEST)
        else:
            await site.plain.submit(1, **LATEST)
        await ctx.sleep("pause", pause)

    async with simulated(site.app, nodes=1, workers=1) as world:
        job = await parent.submit()
        await world.run(0.5)
        newer = await site.plain.submit(2, delay="60d", **LATEST)
        await job.result()
        assert await newer.status() == "pending"


@pytest.mark.parametrize("place", ["plain job", "step"])
@pytest.mark.parametrize("error", [RetryLater(60), ValueError()])
async def test_each_try_supersedes_the_job_of_the_last(
    site: Deploys, place: str, error: Exception
) -> None:
    jobs: list[Any] = []

    async def submit() -> None:
        jobs.append(await site.plain.submit(1, delay="1d", **LATEST))
        if len(jobs) < 3:
            raise error

    @site.app.task()
    async def parent(ctx: Context) -> None:
        await (ctx.run("submit", submit) if place == "step" else submit())

    async with simulated(site.app, nodes=1, workers=1):
        await (await parent.submit()).result()
        assert [await job.status() for job in jobs] == ["cancelled", "cancelled", "pending"]


async def test_a_job_may_submit_the_same_arguments_again(site: Deploys) -> None:
    ids: list[str] = []

    @site.app.task()
    async def parent(ctx: Context) -> None:
        ids.extend([(await site.plain.submit(n, **LATEST)).id for n in (1, 2, 1)])
        await ctx.run("note", site.note, "round")
        if len(ids) < 6:
            raise BeginAgain

    async with simulated(site.app, nodes=1, workers=1):
        await (await parent.submit()).result()
    assert len({*ids}) == 6


async def test_a_call_supersedes_the_call_of_another_function(site: Deploys) -> None:
    @site.app.task(max_retries=0)
    async def caller(ctx: Context, version: int) -> int:
        return await ctx.call("deploy", site.deploy, version, "step", **LATEST)

    async with simulated(site.app, nodes=1, workers=1) as world:
        first = await caller.submit(1)
        await world.run(10)
        assert await (await caller.submit(2)).result(timeout=600) == 2
        assert await first.status() == "failed"
    assert site.events == [("apply", 1), ("revert", 1), ("apply", 2)]


@pytest.mark.parametrize("before", ["nothing", "step", "undo", "undo and crash", "call"])
async def test_a_function_may_supersede_itself(site: Deploys, before: str) -> None:
    @site.app.task(clean_up=before != "step")  # Without clean-up, the job ends at once.
    async def rollout(ctx: Context, version: int) -> None:
        if version == 2:
            await site.apply(2)
            return
        if before == "step":
            await ctx.run("apply", site.apply, 1)
        elif before == "call":
            await ctx.call("deploy", site.plain, 1, 0)
        elif before != "nothing":
            await ctx.with_options(undo=site.revert).run("apply", site.apply, 1)
        await ctx.submit("next", rollout, 2, **LATEST)
        await ctx.sleep("soak", "1h")

    async with simulated(site.app, nodes=1, workers=1) as world:
        job = await rollout.submit(1, key="site")
        await world.run(20)
        check_state(world)
        if before == "undo and crash":
            world.kill_worker()
        await world.run("10m")
        check_state(world)
        assert await job.status() == "cancelled"
        leader = world.cluster.leader()
        assert leader is not None
        assert not leader.raft.state.tables.functions.by_job
    assert site.events.count(("apply", 2)) == 1
    assert site.events[-1] == ("apply", 2)
    assert (("revert", 1) in site.events) == before.startswith("undo")


async def test_the_test_kit_supersedes_a_waiting_job(site: Deploys) -> None:
    @site.app.task()
    async def parent() -> None:
        await site.deploy.submit(4, "step", **LATEST)

    with eager(site.app, raises=False) as jobs:
        await site.app.submit_many([site.deploy.job(n, "step", **LATEST) for n in (2, 3)])
        await parent.submit()
    assert [job.status for job in jobs] == ["cancelled", *["completed"] * 3]
    assert site.events == [("apply", 3), ("apply", 4)]


async def test_a_function_that_has_stopped_for_repair_is_undone_first(site: Deploys) -> None:
    is_broken = False

    @site.app.task()
    async def rollout(ctx: Context, version: int) -> None:
        await ctx.with_options(undo=site.revert).run("apply", site.apply, version)
        if is_broken and version == 1:
            raise NameError("vresion")
        if version == 1:
            await ctx.sleep("soak", "2h")

    async with simulated(site.app, nodes=1, workers=1) as world:
        old = await rollout.submit(1, **LATEST)
        await world.run("110m")
        is_broken = True
        world.kill_worker()
        await world.run("20m")
        assert (await site.app.client.jobs.get(old.id)).reason == "stopped"
        new = await rollout.submit(2, **LATEST)
        await world.run("10m")
        is_broken = False
        world.kill_worker()
        await new.result(timeout=7_200)
    assert site.events == [("apply", 1), ("revert", 1), ("apply", 2)]
