"""Tests the blocking client with threads, forks and interpreter shutdown."""

import asyncio
import subprocess
import sys
import threading

import pytest
from api_fakes import until
from observed_nodes import ObservedNode

from quorate import (
    ClientClosed,
    Scheduler,
    SyncClient,
)

pytestmark = pytest.mark.real


def _nothing() -> None: ...


async def test_the_blocking_client_does_the_same(observed: ObservedNode) -> None:
    def work() -> tuple[str, str, list[str]]:
        with SyncClient(observed.urls, retry_seconds=5) as client:
            handle = client.submit("simulate")
            handle.cancel()
            client.submit("simulate")
            ids = [job.job_id for job in client.jobs.iterate(limit=1)]
            return handle.status(), client.jobs.get("2").status, ids

    assert await asyncio.to_thread(work) == ("cancelled", "pending", ["2", "1"])


async def test_submit_sync_works_without_a_loop(observed: ObservedNode, app: Scheduler) -> None:
    @app.task()
    async def send(text: str) -> None: ...

    handle = await asyncio.to_thread(send.submit_sync, "x")
    assert (handle.id, observed.job(1)["payload"]) == ("1", "x")
    assert await asyncio.to_thread(handle.status) == "pending"
    for name in ("send", "elsewhere"):
        handle = await asyncio.to_thread(app.submit_sync, name, "y", queue="mail")
        assert observed.job(handle.id)["queue"] == "mail"
    many = await asyncio.to_thread(app.submit_many_sync, [send.job("a"), ("elsewhere", "b")])
    assert [observed.job(each.id)["payload"] for each in many] == ["a", "b"]


async def test_a_script_that_closes_nothing_exits_silently(observed: ObservedNode) -> None:
    script = f"""
from quorate import Scheduler, SyncClient
app = Scheduler({observed.urls!r}, name="shop")
@app.task()
def send(text): ...
print(send.submit_sync("x").id, SyncClient({observed.urls!r}).submit("simulate").id)
"""
    run = await asyncio.create_subprocess_exec(
        sys.executable, "-c", script, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )
    assert await run.communicate() == (b"1 2\n", None)


@pytest.mark.counts_work
async def test_many_threads_may_use_submit_sync_for_the_first_time_at_once(
    observed: ObservedNode, app: Scheduler
) -> None:
    """The threads of a web server do this right after it starts."""
    send = app.task()(_nothing)
    together, before = threading.Barrier(4), set(threading.enumerate())

    def serve() -> None:
        together.wait()
        send.submit_sync()

    async with asyncio.timeout(30):
        await asyncio.gather(*(asyncio.to_thread(serve) for _ in range(4)))
    assert observed.submitted == 4
    begun = set(threading.enumerate()) - before  # other tests may have left theirs
    assert [thread.name for thread in begun].count("quorate-sync") == 0


async def test_a_call_under_way_ends_when_another_thread_closes_the_client(
    observed: ObservedNode,
) -> None:
    client = SyncClient(observed.urls)
    handle = client.handle("1")
    await asyncio.to_thread(client.submit, "simulate")
    waiting = asyncio.create_task(asyncio.to_thread(handle.wait))
    await until(lambda: observed.to("/v1/jobs/1"))
    await asyncio.to_thread(client.close)
    with pytest.raises(ClientClosed):
        await asyncio.wait_for(waiting, 30)


@pytest.mark.counts_work
async def test_a_forked_process_submits_by_itself_and_ends(observed: ObservedNode) -> None:
    """Like a worker of gunicorn with --preload, the child inherits the loop but not its thread."""
    script = f"""
import os
from quorate import Scheduler, SyncClient
app, client = Scheduler({observed.urls!r}, name="shop"), SyncClient({observed.urls!r})
@app.task()
def send(): ...
print(send.submit_sync().id, flush=True)
print(client.submit("send").id, flush=True)
if os.fork() == 0:
    print(send.submit_sync().id)
    print(client.submit("send").id)
else:
    print(os.waitstatus_to_exitcode(os.wait()[1]))
"""
    run = await asyncio.create_subprocess_exec(sys.executable, "-c", script, stdout=subprocess.PIPE)
    async with asyncio.timeout(60):
        assert await run.communicate() == (b"1\n2\n3\n4\n0\n", None)
