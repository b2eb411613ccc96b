"""Tests that a task that blocks or crashes its worker does as little harm as possible to others."""

import asyncio
import os
import signal
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from observed_nodes import ObservedNode, StartProcess, ended

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("forked")]

APP = """
import multiprocessing, os, re, sys, time
from quorate import Context, Scheduler
from quorate.worker import runner, running_attempt

runner.COOPERATIVE_SECONDS = runner.REINTERRUPT_SECONDS = 0.2
runner.HUNG_SECONDS = 0.5
app = Scheduler(name="shop")

@app.task()
async def blocks(seconds: float) -> str:
    time.sleep(seconds)
    return "done"

@app.task()
async def blocks_with_lock() -> None:
    with running_attempt._context_lock:
        time.sleep(600)

@app.task()
async def imports(ctx: Context) -> list[str]:
    before = set(sys.modules)
    await ctx.run("one", lambda: 1)
    return [name for name in sys.modules if name not in before and ".durable" in name]

@app.task()
async def crashes() -> None:
    os._exit(0)

@app.task()
async def searches(length: int) -> None:
    re.match(r"(a+)+$", "a" * length + "b")

@app.task()
async def sums() -> int:
    return sum(range(10**14))

@app.task()
def searches_in_thread(length: int) -> None:
    re.match(r"(a+)+$", "a" * length + "b")

@app.task()
def forks() -> int:
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(60,))
    child.start()
    child.terminate()
    child.join()
    return child.exitcode

@app.task()
def hangs(path: str) -> None:
    with open(path, "a") as file:
        file.write(f"{os.getpid()}\\n")
    time.sleep(3600)
"""


@pytest.fixture
def start(start_process: StartProcess) -> StartProcess:
    """Starts `quorate worker` in a separate process, with the tasks above."""
    return partial(start_process, APP)


def beats(observed: ObservedNode) -> list[dict[str, Any]]:
    """Returns the heartbeats that a watchdog sent on behalf of a blocked worker."""
    bodies = [request.json for request in observed.to("/heartbeat")]
    return [body for body in bodies if "blocked_seconds" in body]


async def test_the_watchdog_sends_heartbeats_for_a_blocked_worker(
    observed: ObservedNode, start: StartProcess
) -> None:
    observed.set_worker_ttl(1.0)
    job_id = await observed.add("blocks", 3)
    process = await start()
    await observed.until(lambda: beats(observed))
    assert beats(observed)[0]["blocked_seconds"] >= 0.25
    assert (await observed.finished(job_id))["output"] == "done"
    process.terminate()
    assert "blocked" in await ended(process)


async def test_the_watchdog_reports_the_death_of_its_worker(
    observed: ObservedNode, start: StartProcess
) -> None:
    await observed.add("crashes")
    await start()
    sessions = observed.leader.registry.sessions
    await observed.until(lambda: any(each.has_exited for each in sessions.values()))


@pytest.mark.counts_work
async def test_jobs_that_a_blocked_worker_cannot_start_are_released(
    observed: ObservedNode, start: StartProcess
) -> None:
    blocker = await observed.add("blocks", 4)
    waiting = [await observed.add("blocks", 0), await observed.add("blocks", 0)]
    process = await start("--slots", "4")

    def handed_over() -> list[str]:
        return [each.path for each in observed.requests if each.method == "PUT"]

    await observed.until(lambda: len(handed_over()) == len(waiting))
    assert handed_over() == [f"/v1/jobs/{job_id}/release" for job_id in waiting]
    assert observed.status(blocker) == "running"
    for job_id in (blocker, *waiting):  # There is no other worker to take them.
        assert (await observed.finished(job_id))["status"] == "completed"
    assert [observed.job(job_id)["attempt"] for job_id in (blocker, *waiting)] == [1, 2, 2]
    process.terminate()
    await ended(process)


async def test_the_alarm_needs_no_lock_and_jobs_import_no_durable_module(
    observed: ObservedNode, start: StartProcess
) -> None:
    blocker = await observed.add("blocks_with_lock", timeout_seconds=2.5, max_retries=0)
    waiting = await observed.add("imports", max_retries=0)
    await start()
    assert (await observed.finished(blocker))["error_type"] == "timeout"
    assert (await observed.finished(waiting))["output"] == []


async def test_the_watchdog_sends_no_heartbeats_for_a_stopped_worker(
    observed: ObservedNode, start: StartProcess
) -> None:
    """A worker that is stopped by SIGSTOP does no work, so other workers must take its jobs."""
    observed.set_worker_ttl(0.4)
    process = await start()
    process.send_signal(signal.SIGSTOP)
    (link,) = observed.streams
    await asyncio.sleep(0)
    heard = len(link.frames)
    other = await start("--name", "other")  # takes longer than several TTLs
    assert beats(observed) == []
    assert len(link.frames) <= heard + 1
    process.send_signal(signal.SIGCONT)
    for worker in (process, other):
        worker.terminate()
        await ended(worker)


@pytest.mark.in_ci
@pytest.mark.parametrize(("name", "payload"), [("blocks", 600), ("searches", 60)])
async def test_a_coroutine_that_blocks_the_loop_ends_at_its_timeout(
    observed: ObservedNode, start: StartProcess, name: str, payload: Any
) -> None:
    job_id = await observed.add(name, payload, timeout_seconds=0.2, max_retries=0)
    neighbour = await observed.add("simulate", {"execution_time_ms": 1})
    await start()
    assert (await observed.finished(job_id))["error_type"] == "timeout"
    assert (await observed.finished(neighbour))["status"] == "completed"


async def test_a_child_that_is_told_to_stop_does_not_stop_its_worker(
    observed: ObservedNode, start: StartProcess
) -> None:
    job_id = await observed.add("forks")
    process = await start()
    assert (await observed.finished(job_id))["output"] == -signal.SIGTERM
    assert process.returncode is None


async def test_a_function_that_hangs_ends_with_its_process_and_the_worker_goes_on(
    observed: ObservedNode, start: StartProcess, tmp_path: Path
) -> None:
    """The worker restarts in the same process, so its supervisor notices nothing."""
    pids = tmp_path / "pids"
    job_id = await observed.add("hangs", str(pids), timeout_seconds=0.1, max_retries=0)
    process = await start("--slots", "1")
    assert (await observed.finished(job_id))["error_type"] == "timeout"
    after = await observed.add("simulate", {"execution_time_ms": 1})
    assert (await observed.finished(after))["status"] == "completed"
    assert pids.read_text() == f"{process.pid}\n"
    assert process.returncode is None
    process.terminate()
    assert "shutting down to restart" in await ended(process)
    assert process.returncode == 0


async def test_a_worker_finishes_its_other_jobs_before_it_restarts(
    observed: ObservedNode, start: StartProcess, tmp_path: Path
) -> None:
    healthy = await observed.add("simulate", {"execution_time_ms": 2_500})
    hung = await observed.add("hangs", str(tmp_path / "pids"), timeout_seconds=0.1, max_retries=0)
    await start("--slots", "2", "--grace-seconds", "0")
    assert (await observed.finished(hung))["error_type"] == "timeout"
    job = await observed.finished(healthy)
    assert (job["status"], job["attempt"]) == ("completed", 1)


async def test_a_worker_that_a_task_has_killed_is_started_again(
    observed: ObservedNode, start: StartProcess
) -> None:
    process = await start("--restart", "--slots", "1")
    (first,) = observed.workers
    await observed.add("crashes", max_retries=0)
    await observed.until(lambda: len(observed.workers) == 2)
    after = await observed.add("simulate", {"execution_time_ms": 1})
    assert (await observed.finished(after))["worker_id"] != f"w{first}"
    process.terminate()
    assert "unexpectedly with exit code 0; the worker is started again" in await ended(process)
    assert process.returncode == 0


async def test_a_worker_that_computes_beyond_all_timeouts_is_started_again(
    observed: ObservedNode, start: StartProcess
) -> None:
    """The task computes in C on the event loop, where no signal handler can run."""
    observed.set_worker_ttl(1.0)
    process = await start("--restart", "--slots", "1")
    (first,) = observed.workers
    await observed.add("sums", timeout_seconds=0.1, max_retries=0)
    await observed.until(lambda: set(observed.workers) - {first})
    process.terminate()
    assert "beyond the timeouts of all its jobs" in await ended(process)


async def test_a_function_that_holds_up_its_worker_beyond_its_timeout_is_named(
    observed: ObservedNode, start: StartProcess
) -> None:
    """A runaway regular expression runs in a thread, where no signal can interrupt it. Another
    job's timeout of an hour must not keep the worker blocked for that long."""
    observed.set_worker_ttl(1.0)
    process = await start("--restart", "--slots", "2")
    (first,) = observed.workers
    neighbour = await observed.add("simulate", {"execution_time_ms": 600_000}, timeout_seconds=3600)
    job_id = await observed.add("searches_in_thread", 64, timeout_seconds=0.1, max_retries=0)
    job = await observed.finished(job_id)
    assert job["error_type"] == "timeout"
    assert "searches_in_thread blocked its whole worker" in job["error_message"]
    assert observed.status(neighbour) != "completed"
    await observed.until(lambda: set(observed.workers) - {first})
    process.terminate()
    assert f"job {job_id} is beyond its timeout" in await ended(process)


@pytest.mark.in_ci
@pytest.mark.parametrize("options", [(), ("--restart",)])
async def test_commands_end_with_a_worker_that_was_killed(
    observed: ObservedNode, start: StartProcess, tmp_path: Path, options: tuple[str, ...]
) -> None:
    begun = tmp_path / "begun"
    os.mkfifo(begun)
    command = f"exec > {begun}; sleep 600 & echo begun; wait"
    await observed.add("command", {"command": command})
    process = await start("--command", *options)
    output = asyncio.StreamReader()
    pipe, _ = await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(output), await asyncio.to_thread(begun.open, "rb")
    )
    async with asyncio.timeout(60):
        assert await output.readline() == b"begun\n"
        process.kill()
        assert await output.read() == b""  # The shell and its child have both closed the pipe.
    pipe.close()


@pytest.mark.counts_work
async def test_a_drained_worker_obeys_a_signal(observed: ObservedNode, start: StartProcess) -> None:
    job_id = await observed.add("simulate", {"execution_time_ms": 600_000})
    process = await start("--grace-seconds", "0.1")
    await observed.until(lambda: observed.status(job_id) == "running")
    (link,) = observed.streams
    await observed.leader.registry.drain(*observed.workers)
    await observed.until(lambda: ["drain"] in link.frames)
    process.terminate()
    await ended(process)
    assert process.returncode == 0
    assert (observed.status(job_id), observed.releases(job_id)) == ("pending", 1)


@pytest.mark.counts_work
async def test_a_job_that_waits_for_a_process_at_the_stop_never_starts(
    observed: ObservedNode, start_process: StartProcess, tmp_path: Path
) -> None:
    source = f"""
import os, time
from quorate import Scheduler
app = Scheduler(name="shop")

@app.task(kind="process")
def work() -> None: ...

is_pool_process = os.path.exists("{tmp_path}/loaded")
open("{tmp_path}/loaded", "w").close()
while is_pool_process and not os.path.exists("{tmp_path}/ready"):
    time.sleep(0.01)
"""
    process = await start_process(source, "--grace-seconds", "60")
    job_id = await observed.add("work", max_retries=0)
    await observed.finished(await observed.add("simulate", {"execution_time_ms": 1}))
    process.terminate()
    await observed.until(lambda: observed.streams[0].sent("drain"))
    (tmp_path / "ready").touch()
    await ended(process)
    assert (observed.status(job_id), observed.releases(job_id)) == ("pending", 1)


@pytest.mark.counts_work
async def test_a_job_that_arrives_with_the_signal_is_handed_back_once(
    observed: ObservedNode, start_process: StartProcess
) -> None:
    source = """
import signal
from quorate import Scheduler
app = Scheduler(name="shop")

@app.task()
async def stop() -> None:
    signal.raise_signal(signal.SIGTERM)
"""
    process = await start_process(source)
    (link,) = observed.streams
    await observed.api("POST", "/v1/jobs/batch", {"jobs": [{"name": "stop"}] * 2})
    await ended(process)
    assert [frame[0] for frame in link.sent("drain", "released")] == ["drain", "released"]
    assert [observed.releases(job_id) for job_id in (1, 2)] == [0, 1]
