"""The connection of a framework that runs jobs itself, such as a Celery worker."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import Mock, call

from canned_node import CannedNode, Reply
from observed_nodes import ObservedNode

from quorate import Scheduler, WorkerRefused
from quorate.worker.job_feed import JobFeed


@asynccontextmanager
async def feeding(app: Scheduler, listener: Mock) -> AsyncIterator[JobFeed]:
    """Yields a feed on the test's event loop that prefetches two jobs of the task `t`."""
    loop, calls = asyncio.get_running_loop(), list[Any]()
    thread = Mock(loop=loop, run=lambda work: calls.append(loop.create_task(work)))
    feed = JobFeed(thread, app.client.transport, listener, "feed", 8)
    await calls.pop()
    feed.set_prefetch(2)
    feed.offer(["default"], ["t"])
    await asyncio.sleep(0.5)
    yield feed
    feed.close()
    await calls.pop()


def received(listener: Mock) -> list[int]:
    return [job.job_id for each in listener.on_jobs.call_args_list for job in each.args[0]]


async def test_a_job_leaves_the_prefetch_limit_once(observed: ObservedNode, app: Scheduler) -> None:
    listener = Mock()
    for _ in range(8):
        await observed.add("t")
    async with feeding(app, listener) as feed:
        for act, count in (
            (lambda: feed.acknowledge((1, 1), b"1", makes_room=False), 2),
            (lambda: feed.acknowledge((1, 1), b"1"), 3),
            (lambda: feed.complete((1, 1), None), 3),
            (lambda: feed.complete((2, 1), None), 4),
            (lambda: feed.set_prefetch(3), 5),
            (lambda: feed.offer(["default"], ["t", "other"]), 5),  # It registers again.
        ):
            act()
            await asyncio.sleep(0.5)
            assert received(listener) == [*range(1, count + 1)]
        assert observed.streams[-1].offer["tasks"] == ["t", "other"]
        assert [observed.status(job) for job in (3, 4, 5)] == ["running"] * 3
        assert not feed.is_in_doubt()


async def test_closing_delivers_the_end_of_every_job(
    observed: ObservedNode, app: Scheduler
) -> None:
    listener = Mock()
    jobs = [await observed.add("t", max_retries=3) for _ in range(5)]
    async with feeding(app, listener) as feed:
        feed.set_prefetch(5)
        await asyncio.sleep(0.5)
        await app.client.jobs.cancel("5")
        await asyncio.sleep(0.5)
        assert listener.on_withdrawn.call_args_list == [call((5, 1), is_cancelled=True)]
        feed.complete((1, 1), b"[1]")
        feed.fail((2, 1), "ValueError", "bad", "line")
        feed.cancel((3, 1), "revoked")
        feed.acknowledge((4, 1), b"[4]")
        feed.release((4, 1))
        feed.complete((4, 1), None)  # Only the first end counts.
    assert [*map(observed.status, jobs)] == [
        "completed",
        "failed",
        "cancelled",
        "pending",
        "cancelled",
    ]
    assert observed.job(1)["output"] == [1]
    assert [observed.job(2)[name] for name in ("error_type", "error_message", "log")] == [
        "ValueError",
        "bad",
        "line",
    ]
    assert (observed.releases(4), observed.workers) == (1, [])
    stream = observed.streams[-1]
    assert [item[0] for frame in stream.results for item in frame[2]].count(4) == 1
    assert [4, 1, b"[4]"] in [item for frame in stream.sent("checkpoint") for item in frame[1]]


async def test_a_job_that_the_cluster_has_taken_back_is_withdrawn_but_not_cancelled(
    observed: ObservedNode, app: Scheduler
) -> None:
    listener = Mock()
    await observed.add("t")
    async with feeding(app, listener) as feed:
        await app.client.workers.remove(feed.worker_id)
        await observed.until(lambda: listener.on_withdrawn.called)
    assert listener.on_withdrawn.call_args == call((1, 1), is_cancelled=False)


async def test_the_listener_learns_of_a_refused_key(canned: CannedNode) -> None:
    canned.on("GET cluster", Reply(status=401, headers={"WWW-Authenticate": "Bearer"}))
    async with feeding(Scheduler(canned.url, name="shop"), listener := Mock()):
        assert isinstance(listener.on_refused.call_args.args[0], WorkerRefused)
