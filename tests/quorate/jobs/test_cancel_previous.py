"""With `on_conflict="cancel_previous"` the latest submission wins, and no two jobs overlap."""

import asyncio
from typing import Any

import pytest

from quorate import BeginAgain, Context, EndedJob, JobCancelled, NonRetryable, Retry
from quorate.testing import eager, simulated
from tests.quorate.locks.locked_bank import Bank, check_state

pytestmark = pytest.mark.slow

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


@pytest.mark.parametrize("place", ["plain job", "batch", "step", "between steps", "after a month"])
async def test_code_that_runs_again_cancels_nothing(site: Deploys, place: str) -> None:
    ids: list[str] = []

    async def submit() -> None:
        options = {**LATEST, "description": f"try {len(ids)}"}
        if place == "batch":
            (job,) = await site.app.submit_many([site.plain.job(1, **options)])
        else:
            job = await site.plain.submit(1, **options)
        ids.append(job.id)
        if len(ids) == 1 and place in ("plain job", "batch", "step"):
            raise ValueError("the connection was lost")

    @site.app.task(retry=Retry(strategy="fixed", base_seconds=600, max_seconds=600, jitter=False))
    async def parent(ctx: Context) -> None:
        if place == "step":
            await ctx.run("submit", submit)
            return
        await submit()
        if place in ("between steps", "after a month"):
            await ctx.sleep("pause", "30d" if place == "after a month" else "6h")

    async with simulated(site.app, nodes=1, workers=1) as world:
        job = await parent.submit()
        await world.run(0.5)
        newer = await site.plain.submit(2, delay="60d", **LATEST)
        await job.result()
        assert await newer.status() == "pending"
    assert len(ids) > 1
    assert len({*ids}) == 1


@pytest.mark.parametrize("place", ["plain job", "step", "after a step", "after an undo"])
@pytest.mark.parametrize("retry", ["backoff", "by hand"])
@pytest.mark.parametrize("has_submitted", [True, False])
async def test_days_later_only_a_first_submission_cancels(
    site: Deploys, place: str, retry: str, has_submitted: bool
) -> None:
    is_broken = True

    async def submit() -> None:
        if has_submitted or not is_broken:
            await site.plain.submit(1, **LATEST)
        if is_broken:
            raise ValueError("the connection was lost")

    backoff = Retry(strategy="fixed", base_seconds=300_000, max_seconds=300_000, jitter=False)

    @site.app.task(retry=backoff, max_retries=int(retry == "backoff"))
    async def parent(ctx: Context) -> None:
        if place == "after a step":
            await ctx.run("apply", site.apply, 0)
        if place == "after an undo":
            await ctx.with_options(undo=site.revert).run("apply", site.apply, 0)
        await (ctx.run("submit", submit) if place in ("step", "after an undo") else submit())

    async with simulated(site.app, nodes=1, workers=1) as world:
        job = await parent.submit()
        await world.run("5m")
        is_broken = False
        newer = await site.plain.submit(2, delay="60d", **LATEST)
        await world.run("3d")
        check_state(world)
        if retry == "by hand" and place == "after an undo":
            await site.app.client.jobs.retry(job.id, failed_steps="repeat")
        elif retry == "by hand":
            await site.app.client.jobs.retry(job.id)
        await job.result()
        await world.run("1m")
        assert await newer.status() == ("pending" if has_submitted else "cancelled")
    assert site.events.count(("begin", 1)) == 1


@pytest.mark.parametrize("place", ["plain job", "step"])
@pytest.mark.parametrize("holder", ["own job", "newer job", "cancelled job"])
async def test_a_repeat_with_other_arguments_supersedes_only_its_own_job(
    site: Deploys, place: str, holder: str
) -> None:
    tries = [(1, 2), (3,), (4,), (4,)]
    ids: list[str] = []

    async def submit() -> None:
        for version in tries.pop(0):
            ids.append((await site.plain.submit(version, delay="1d", **LATEST)).id)
        if tries:
            raise ValueError("the connection was lost")

    @site.app.task(retry=Retry(strategy="fixed", base_seconds=60, max_seconds=60), max_retries=3)
    async def parent(ctx: Context) -> None:
        await (ctx.run("submit", submit) if place == "step" else submit())

    async with simulated(site.app, nodes=1, workers=1) as world:
        job = await parent.submit()
        await world.run(1)
        if holder != "own job":
            newer = await site.plain.submit(9, delay="1d", **LATEST)
        if holder == "cancelled job":
            await newer.cancel()
        await job.result()
        await world.run("2d")
    winner = 9 if holder == "newer job" else 4
    assert site.events == [("begin", winner), ("end", winner)]
    assert ids[-1] == ids[-2]
    assert holder != "newer job" or ids[-1] == newer.id


@pytest.mark.parametrize("fails", ["before", "after"])
async def test_a_job_that_resumes_from_a_checkpoint_repeats_only_what_it_has_submitted(
    site: Deploys, fails: str
) -> None:
    @site.app.task(retry=Retry(strategy="fixed", base_seconds=60, max_seconds=60))
    async def parent(ctx: Context) -> None:
        for version in range(ctx.last_checkpoint or 1, 3):
            must_fail = version == 2 and ctx.attempt == 1
            if not (must_fail and fails == "before"):
                await site.plain.submit(version, delay="1d", **LATEST)
            if must_fail:
                raise ValueError("the connection was lost")
            ctx.checkpoint(version + 1)

    async with simulated(site.app, nodes=1, workers=1) as world:
        job = await parent.submit()
        await world.run(1)
        await site.plain.submit(9, delay="1d", **LATEST)
        await job.result()
        await world.run("2d")
    winner = 2 if fails == "before" else 9
    assert site.events == [("begin", winner), ("end", winner)]


@pytest.mark.parametrize("end", ["return", "begin again", "purge"])
async def test_a_submission_is_forgotten_when_it_cannot_be_repeated(
    site: Deploys, end: str
) -> None:
    @site.app.task()
    async def parent(ctx: Context, is_first: bool = True) -> None:
        if is_first:
            await site.plain.submit(1, **LATEST)
        await ctx.sleep("pause", "2d" if is_first else "30d")
        if end == "begin again":
            raise BeginAgain({"is_first": False})
        if end == "purge":
            raise NonRetryable("the check has failed")

    async with simulated(site.app, nodes=1, workers=1) as world:
        job = await parent.submit()
        await world.run("36h")
        leader = world.cluster.leader()
        assert leader is not None
        assert len(leader.raft.state.tables.requests) == 1
        await world.run("1d")
        if end == "purge":
            await site.app.client.dlq.purge([job.id])
        await world.run("2d")
        assert len(leader.raft.state.tables.requests) == 0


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
