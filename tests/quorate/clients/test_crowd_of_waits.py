"""Tests that many waiting callers share a few long polls, which go to the newest jobs."""

import asyncio
from collections.abc import Sequence

import pytest

from quorate.clients import wait_for_many as waiting
from quorate.clients.response_types import ItemResult, JobView


class Cluster:
    """A fake cluster in which a job ends when the test sets its event in `ended`."""

    def __init__(self) -> None:
        self.ended = {str(n): asyncio.Event() for n in range(1, 7)}
        self.held: list[str] = []
        self.changed = asyncio.Event()

    async def get(self, job_id: str, wait: float | None = None) -> JobView:
        if wait:
            self.held.append(job_id)
            self.changed.set()
            try:
                async with asyncio.timeout(wait):
                    await self.ended[job_id].wait()
            except TimeoutError:
                pass
            finally:
                self.held.remove(job_id)
                self.changed.set()
        status = "completed" if self.ended[job_id].is_set() else "running"
        return JobView(job_id=job_id, name="t", status=status)

    async def status_many(self, ids: Sequence[str]) -> Sequence[ItemResult]:
        return [ItemResult(id=each, status="running") for each in ids]  # Never reports an end.

    async def until_held(self, *job_ids: str) -> None:
        while self.held != [*job_ids]:
            self.changed.clear()
            await self.changed.wait()


async def test_a_free_long_poll_goes_to_the_newest_job(monkeypatch: pytest.MonkeyPatch) -> None:
    """In a recursion the newest job ends first, because each job waits for a later one."""
    monkeypatch.setattr(waiting, "LONG_POLLS_MAX", 1)
    cluster = Cluster()
    waiter = waiting.JobWaiter(cluster)
    first = asyncio.create_task(waiter.wait("1", 0.01))
    await cluster.until_held("1")
    waits = {n: asyncio.create_task(waiter.wait(n, 60)) for n in ("2", "4", "5", "3")}
    again = asyncio.create_task(waiter.wait("4", 60))
    assert (await first).status == "running"
    await cluster.until_held("5")
    cluster.ended["5"].set()
    await cluster.until_held("4")
    waits["4"].cancel()
    again.cancel()
    await cluster.until_held("3")
    for n in ("3", "2"):
        await cluster.until_held(n)
        cluster.ended[n].set()
        assert (await waits[n]).status == "completed"
    assert not waiter.is_crowded


async def test_a_cancelled_waiter_passes_its_long_poll_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiting, "LONG_POLLS_MAX", 1)
    cluster = Cluster()
    waiter = waiting.JobWaiter(cluster)
    first, second, third = (asyncio.create_task(waiter.wait(n, 60)) for n in ("1", "2", "3"))
    await cluster.until_held("1")
    first.cancel()
    await asyncio.wait((first,))
    third.cancel()  # It has been given the long poll, but has not resumed yet.
    await cluster.until_held("2")
    cluster.ended["2"].set()
    assert (await second).status == "completed"
    assert not waiter.is_crowded


async def test_a_wait_in_a_crowd_learns_soon_that_its_job_is_unknown(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def unknown(ids: Sequence[str]) -> Sequence[ItemResult]:
        return [ItemResult(id=each, ok=False, code="not_found") for each in ids]

    monkeypatch.setattr(waiting, "LONG_POLLS_MAX", 1)
    cluster = Cluster()
    cluster.status_many = unknown
    waiter = waiting.JobWaiter(cluster)
    first = asyncio.create_task(waiter.wait("1", 60))
    await cluster.until_held("1")
    async with asyncio.timeout(10):
        with pytest.raises(KeyError):  # This is how the fake cluster answers for an unknown job.
            await waiter.wait("7", 60)
    first.cancel()
