"""Tests the drill engine with small drills on a real node: step order, aborts and cleanup."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

import pytest

from quorate import Client, Conflict, JobRequest
from quorate.contrib.drill import cleanup as cleaning
from quorate.contrib.drill.base import Drill
from quorate.contrib.drill.drill_context import DrillContext, Options
from quorate.contrib.drill.pass_criteria import values_equal
from quorate.contrib.drill.report import ABORTED, FAIL, PASS, DrillReport
from quorate.contrib.drill.runner import execute_drill
from quorate.contrib.drill.running_drill_marker import (
    TAG,
    abort_all_drills,
    running_markers,
    submit_marker_job,
)
from quorate.contrib.drill.step import DrillError, DrillStep
from quorate.testing import local_node


@pytest.fixture
async def client() -> AsyncIterator[Client]:
    async with local_node() as url, Client(url) as connected:
        yield connected


class Toy(Drill):
    """Puts jobs and a schedule into its queue."""

    name = "toy"
    summary = "A script of three steps."
    at_fault: Callable[[Toy], None] = staticmethod(lambda toy: None)
    hangs = False

    def steps(self) -> Sequence[DrillStep]:
        return (
            DrillStep("baseline", "fill", self.begin),
            DrillStep("fault", "break", self.fault),
            DrillStep("validation", "judge", self.check),
            DrillStep("failback", "mend", self.mend),
        )

    async def begin(self) -> str:
        await self.context.test_jobs.submit("scheduled", "drill.quick", [1, 2, 3], delay=3600)
        queue = self.context.queue
        await self.client.schedules.put(queue, "drill.quick", "0 3 29 2 *", queue=queue)
        return "3 jobs"

    async def fault(self) -> None:
        type(self).at_fault(self)
        if self.hangs:
            await asyncio.Event().wait()

    async def check(self) -> None:
        self.context.judge(values_equal("judged", 1, 1))

    async def mend(self) -> None:
        self.context.judge(values_equal("mended", 1, 1))


async def play(client: Client, kind: type[Drill], minutes: float = 30) -> DrillReport:
    return await execute_drill(kind, client, Options(minutes=minutes), lambda text: None)


async def left(client: Client) -> tuple[int, int, int]:
    stats = await client.stats()
    schedules = [view async for view in client.schedules.iterate()]
    return stats["jobs_by_status"]["pending"], len(await running_markers(client)), len(schedules)


def outcomes(report: DrillReport) -> list[str]:
    return [step.outcome for step in report.steps]


async def test_a_drill_that_goes_well_leaves_nothing(client: Client) -> None:
    report = await play(client, Toy)
    assert (report.verdict, outcomes(report)) == (PASS, ["done"] * 4)
    assert report.steps[0].detail == "3 jobs"
    assert [c.name for c in report.criteria] == [
        "judged",
        "mended",
        "nothing of the drill is left",
    ]
    assert await left(client) == (0, 0, 0)
    assert (await play(client, Toy)).verdict == PASS  # another one may follow at once


@pytest.mark.parametrize(
    ("error", "told"),
    [
        (DrillError("no worker runs a job"), "no worker runs a job"),
        (TimeoutError(), "it took too long"),
        (ZeroDivisionError("that is a bug"), "ZeroDivisionError: that is a bug"),
        (asyncio.CancelledError(), "CancelledError: "),
    ],
)
async def test_a_step_that_fails_skips_the_rest_but_not_the_failback(
    client: Client, error: BaseException, told: str
) -> None:
    def fail(toy: Toy) -> None:
        raise error

    report = await play(client, type("Failing", (Toy,), {"at_fault": staticmethod(fail)}))
    assert (report.verdict, outcomes(report)) == (FAIL, ["done", "failed", "skipped", "done"])
    assert report.steps[1].detail == told
    assert await left(client) == (0, 0, 0)


async def test_an_aborted_drill_fails_back_and_cleans_up(client: Client) -> None:
    def abort(toy: Toy) -> None:
        toy.context.abort("signal SIGINT")

    kind = type("Aborting", (Toy,), {"at_fault": staticmethod(abort), "hangs": True})
    report = await play(client, kind)
    assert (report.verdict, outcomes(report)) == (ABORTED, ["done", "aborted", "skipped", "done"])
    assert report.steps[1].detail == "signal SIGINT"
    assert await left(client) == (0, 0, 0)


async def test_a_drill_that_was_aborted_between_two_steps_does_not_begin_the_fault(
    client: Client,
) -> None:
    begun: list[Toy] = []

    class Late(Toy):
        at_fault = staticmethod(begun.append)

        async def begin(self) -> str:
            self.context.abort("signal SIGINT")
            return "done all the same"

    report = await play(client, Late)
    assert (report.verdict, begun) == (ABORTED, [])
    assert outcomes(report)[1:] == ["aborted", "skipped", "done"]


async def test_the_cluster_is_cleaned_also_when_the_drill_cannot_leave(client: Client) -> None:
    class Stuck(Toy):
        async def leave(self) -> None:
            raise RuntimeError("a node does not end")

    with pytest.raises(RuntimeError):
        await play(client, Stuck)
    assert await left(client) == (0, 0, 0)


async def test_a_drill_that_cannot_be_made_is_not_announced(client: Client) -> None:
    class Unmade(Toy):
        def __init__(self, context: DrillContext) -> None:
            raise OSError("no free port")

    with pytest.raises(OSError, match="no free port"):
        await play(client, Unmade)
    assert await left(client) == (0, 0, 0)


async def test_a_drill_says_when_there_was_little_to_compare(client: Client) -> None:
    class Looking(Toy):
        def steps(self) -> Sequence[DrillStep]:
            return (DrillStep("baseline", "look", self.record_baseline), *super().steps())

    told = (await play(client, Looking)).notes
    assert told == [
        "100 random jobs were to be compared; the cluster had 0 that were not the drill's own."
    ]
    await client.submit_many([JobRequest(name="theirs") for _ in range(100)])
    assert (await play(client, Looking)).notes == []


async def test_another_client_can_see_and_end_a_drill(client: Client) -> None:
    at_fault = asyncio.Event()
    kind = type(
        "Hanging", (Toy,), {"at_fault": staticmethod(lambda toy: at_fault.set()), "hangs": True}
    )
    drill = asyncio.create_task(play(client, kind))
    await at_fault.wait()
    (announcement,) = await running_markers(client)
    assert announcement.payload["drill"] == "toy"
    assert announcement.tags == [TAG]
    with pytest.raises(DrillError, match="another drill is running"):
        await play(client, Toy)
    assert await abort_all_drills(client) == {"queues": [announcement.queue]}
    report = await drill
    assert (report.verdict, report.steps[1].detail) == (
        ABORTED,
        "the job that marks the drill as running was cancelled",
    )
    assert await left(client) == (0, 0, 0)
    assert await abort_all_drills(client) == {"queues": []}


async def test_a_forgotten_drill_ends_when_its_time_is_up(client: Client) -> None:
    report = await play(client, type("Endless", (Toy,), {"hangs": True}), minutes=0.01)
    assert (report.verdict, report.steps[1].detail) == (ABORTED, "its time is up (--minutes)")
    assert await left(client) == (0, 0, 0)


async def test_the_jobs_of_a_killed_drill_are_cancelled(client: Client) -> None:
    context: asyncio.Future[DrillContext] = asyncio.get_running_loop().create_future()
    kind = type(
        "Killed",
        (Toy,),
        {"at_fault": staticmethod(lambda toy: context.set_result(toy.context)), "hangs": True},
    )
    drill = asyncio.create_task(play(client, kind))
    job_ids = (await context).test_jobs.all_ids
    live = [await client.jobs.get(job_id) for job_id in job_ids]
    assert all(job.expires_at is not None for job in live)  # They expire even without a cleanup.
    await abort_all_drills(client)
    assert [(await client.jobs.get(job_id)).status for job_id in job_ids] == ["cancelled"] * 3
    await drill


async def expires(client: Client, queue: str) -> None:
    """Creates the marker job of an abandoned drill, and waits until it has expired."""
    job_id = await submit_marker_job(client, "toy", queue, minutes=0.001)
    assert (await client.jobs.get(job_id, wait=20)).status == "failed"


async def is_cancelled(client: Client, queue: str) -> None:
    await client.jobs.cancel(await submit_marker_job(client, "toy", queue, minutes=30))


async def expires_and_is_purged(client: Client, queue: str) -> None:
    await expires(client, queue)
    await client.dlq.purge()


@pytest.mark.parametrize("goes", [expires, is_cancelled, expires_and_is_purged])
async def test_what_a_killed_drill_left_is_found_without_its_announcement(
    client: Client, goes: Callable[[Client, str], Awaitable[None]]
) -> None:
    queue = "drill-0a1b2c3d"
    theirs = await client.submit("theirs")
    await client.schedules.put("theirs", "theirs", "0 3 * * *")
    await client.schedules.put(queue, "drill.quick", "0 3 29 2 *", queue=queue, tags=[TAG])
    await client.submit("drill.quick", queue=queue, delay=3600)
    await goes(client, queue)
    assert await running_markers(client) == []
    assert await abort_all_drills(client) == {"queues": [queue]}
    assert await left(client) == (1, 0, 1)
    assert (await client.stats())["dead_letters"] == 0
    assert (await theirs.status()) == "pending"
    assert await abort_all_drills(client) == {"queues": []}


async def test_an_expired_marker_job_is_enough_to_find_a_drill(client: Client) -> None:
    await expires(client, "drill-0a1b2c3d")
    assert await abort_all_drills(client) == {"queues": ["drill-0a1b2c3d"]}
    assert (await client.stats())["dead_letters"] == 0


async def test_dead_letters_that_remain_are_reported(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    many = [
        JobRequest(name="n", queue="q", queue_timeout_seconds=0.01)
        for _ in range(cleaning.PAGE + 7)
    ]
    handles = await client.submit_many(many)
    await client.jobs.get(handles[-1].id, wait=20)
    monkeypatch.setattr(cleaning, "ROUNDS_MAX", 1)
    assert await cleaning.clean_up_queue(client, "q") == ["7 jobs dead in queue q"]
    assert await cleaning.clean_up_queue(client, "q") == []


async def test_a_key_that_is_taken_is_a_conflict_also_in_a_batch(client: Client) -> None:
    await client.submit("mail", key="one", on_conflict="reject")
    with pytest.raises(Conflict):
        await client.submit("mail", key="one", on_conflict="reject")
