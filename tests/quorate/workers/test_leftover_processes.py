"""Tests what becomes of a job and of its child processes once its function has ended."""

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from observed_nodes import ObservedNode, StartProcess, ended

pytestmark = [pytest.mark.real, pytest.mark.counts_work, pytest.mark.usefixtures("forked")]

APP = """
import asyncio, os, subprocess, threading, time
from pathlib import Path
from subprocess import PIPE, Popen
from quorate import Scheduler, SyncContext
from quorate.executors import job_processes
from quorate.worker import runner

runner.COOPERATIVE_SECONDS = job_processes.TERM_SECONDS = 0.2
app = Scheduler(name="shop")
kept = []

def fork(line):
    pid = os.fork()
    if not pid:
        os.execv("/bin/sh", ["sh", "-c", line])
    return pid

def helper(line):
    kept.append(Popen(line, shell=True, stdin=PIPE, stdout=PIPE))
    return kept[-1]

def own_pipe(line):
    read_end, write_end = os.pipe()
    kept.extend([Popen(line, shell=True, stdin=read_end), write_end])

def idle():
    while True:
        time.sleep(0.01)

def detach(line, **options):
    return Popen(line, shell=True, start_new_session=True, **options)

STARTS = {
    "detached": detach,
    "checked": lambda line: detach("echo; " + line, stdout=PIPE).stdout.readline(),
    "session": lambda line: subprocess.run(line, shell=True, start_new_session=True),
    "session read": lambda line: detach(line, stdout=PIPE).stdout.read(),
    "setsid": lambda line: subprocess.run(line, shell=True, preexec_fn=os.setsid),
    "plain": lambda line: Popen(line, shell=True),
    "silenced": lambda line: Popen(line, shell=True, stdout=PIPE, stderr=PIPE),
    "first line": lambda line: os.popen(line).readline(),
    "dropped input": lambda line: Popen(line, shell=True, stdin=PIPE),
    "helper": helper,
    "own pipe": own_pipe,
    "kept output": lambda line: kept.append(Popen(line, shell=True, stdout=PIPE)),
    "kept input": lambda line: kept.append(Popen(line, shell=True, stdin=PIPE).stdin),
    "read": lambda line: helper(line).stdout.read(),
    "read line": lambda line: helper(line).stdout.readline(),
    "write": lambda line: helper(line).stdin.write(bytes(10_000_000)),
    "popen": lambda line: os.popen(line).read(),
    "local": lambda line: Popen(line, shell=True, stdin=PIPE, stdout=PIPE),
    "local list": lambda line: [Popen(line, shell=True, stdin=PIPE)],
    "fork": fork,
    "waitpid": lambda line: os.waitpid(fork(line), 0),
    "spawn": lambda line: os.waitpid(os.posix_spawn("/bin/sh", ["sh", "-c", line], os.environ), 0),
}

def wait_for(path):
    while not Path(path).exists() or not Path(path).read_text():
        time.sleep(0.01)

def start(how: str, line: str, pid: str, then: str) -> str:
    started = STARTS[how](line)
    wait_for(pid)
    if then == "raise":
        raise KeyError(how)
    return idle() if then == "idle" else "returned"

app.task("thread")(start)
app.task("process", kind="process")(start)

@app.task("async")
async def start_async(how: str, line: str, pid: str, then: str) -> str:
    pipes = {} if how == "plain" else {"stdin": PIPE, "stdout": PIPE}
    child = await asyncio.create_subprocess_shell(line, **pipes, start_new_session=how == "session")
    if how != "local":
        kept.append(child)
    await asyncio.to_thread(wait_for, pid)
    if how == "session":
        await child.wait()
    if how == "read":
        await child.stdout.read()
    if then == "raise":
        raise KeyError(how)
    await asyncio.sleep(3600 if then == "idle" else 0)
    return "returned"

@app.task()
def durable(ctx: SyncContext, how: str, line: str, pid: str, then: str) -> None:
    ctx.run("start", start, how, line, pid, then)
    ctx.sleep("pause", 3600)

@app.task(kind="process")
def warm() -> None: ...
"""

FOREVER = "exec sleep 100"
STUBBORN = "trap '' TERM; exec sleep 100"


def is_alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


class Trial:
    """Runs jobs that each start one program."""

    def __init__(self, node: ObservedNode, folder: Path) -> None:
        self._node = node
        self._folder = folder

    async def add(self, task: str, how: str, then: str, program: str, **options: Any) -> Any:
        path = self._folder / f"{task}-{how}-{then}".replace(" ", "-")
        line = f"echo $$ > {path}; {program}"
        payload = {"how": how, "line": line, "pid": str(path), "then": then}
        job_id = await self._node.add(task, payload, **{"max_retries": 0, **options})
        async with asyncio.timeout(60):
            while not path.exists() or not path.read_text():  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        return job_id, int(path.read_text())

    async def run(
        self, task: str, how: str, then: str, program: str = FOREVER, **options: Any
    ) -> tuple[str, bool]:
        """Returns the job's result or error type, and whether the program has outlived the job."""
        job_id, pid = await self.add(task, how, then, program, **options)
        job = await self._node.finished(job_id)
        is_left = is_alive(pid)
        if is_left:
            os.kill(pid, signal.SIGKILL)
        return job.get("error_type") or job["output"], is_left


@pytest.fixture
async def trial(observed: ObservedNode, start_process: StartProcess, tmp_path: Path) -> Trial:
    await start_process(APP)
    await observed.finished(await observed.add("warm"))
    return Trial(observed, tmp_path)


async def test_a_helper_on_a_pipe_is_neither_awaited_nor_killed(trial: Trial) -> None:
    for task in ("thread", "process"):
        for how in ("helper", "own pipe", "kept output", "kept input", "fork"):
            assert await trial.run(task, how, "return") == ("returned", True), (task, how)
    assert await trial.run("async", "helper", "return") == ("returned", True)


async def test_a_job_that_fails_or_is_stopped_ends_its_programs_on_pipes(trial: Trial) -> None:
    tasks = ("thread", "process", "async")
    cases = [(task, how) for task in tasks for how in ("helper", "local")]
    cases += [("thread", how) for how in ("local list", "own pipe", "kept input")]
    for task, how in cases:
        assert await trial.run(task, how, "raise") == ("KeyError", False), (task, how)
    cases = [("thread", "helper"), ("thread", "local list"), ("async", "helper")]
    stopped = [trial.run(task, how, "idle", timeout_seconds=3) for task, how in cases]
    assert await asyncio.gather(*stopped) == [("timeout", False)] * 3


async def test_the_worker_warns_when_it_ends_a_helper(
    observed: ObservedNode, start_process: StartProcess, tmp_path: Path
) -> None:
    with (tmp_path / "worker.log").open("w") as log:
        await start_process(APP, stderr=log)
    await Trial(observed, tmp_path).run("thread", "helper", "raise")
    assert "If other jobs share this process" in (tmp_path / "worker.log").read_text()


async def test_a_helper_outlives_a_suspension(trial: Trial, observed: ObservedNode) -> None:
    job_id, pid = await trial.add("durable", "helper", "return", FOREVER)
    async with asyncio.timeout(60):
        while observed.job(job_id)["status"] != "pending":  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    assert await trial.run("thread", "plain", "raise", STUBBORN) == ("KeyError", False)
    assert is_alive(pid)
    os.kill(pid, signal.SIGKILL)


async def test_a_program_whose_pipes_nobody_holds_is_awaited(trial: Trial, tmp_path: Path) -> None:
    for task in ("thread", "process"):
        done = tmp_path / f"{task}-done"
        program = f"sleep 0.2; seq 400000 && touch {done}"
        assert await trial.run(task, "silenced", "return", program) == ("returned", False)
        assert done.exists()
        assert await trial.run(task, "first line", "return", "exec yes") == ("returned", False)
        assert await trial.run(task, "dropped input", "return", "exec cat") == ("returned", False)


async def test_a_stopped_job_ends_the_programs_that_it_waits_for(trial: Trial) -> None:
    ways = ("read", "read line", "write", "popen", "local", "fork", "waitpid", "spawn")
    cases = [*(("thread", how) for how in ways), ("async", "read"), ("async", "local")]
    runs = [trial.run(task, how, "idle", timeout_seconds=3) for task, how in cases]
    outcomes = dict(zip(cases, await asyncio.gather(*runs), strict=True))
    assert outcomes == dict.fromkeys(cases, ("timeout", False))


async def test_a_stopped_job_ends_a_program_in_its_own_session_only_if_it_waits_for_it(
    trial: Trial,
) -> None:
    awaited = [("thread", how) for how in ("session", "session read", "setsid")]
    awaited += [("async", "session"), ("process", "session")]
    left = [("thread", "detached"), ("thread", "checked"), ("process", "checked")]
    runs = [trial.run(task, how, "idle", timeout_seconds=3) for task, how in awaited + left]
    outcomes = dict(zip(awaited + left, await asyncio.gather(*runs), strict=True))
    assert outcomes == {case: ("timeout", case in left) for case in awaited + left}


LATE_SIGNALS = """
kill = os.kill
os.kill = lambda *arguments: threading.Timer(0.5, kill, arguments).start()
"""


async def test_a_job_in_a_process_ends_only_after_its_killed_program(
    observed: ObservedNode, start_process: StartProcess, tmp_path: Path
) -> None:
    await start_process(APP + LATE_SIGNALS)
    await observed.finished(await observed.add("warm"))
    outcome = await Trial(observed, tmp_path).run("process", "session", "idle", timeout_seconds=3)
    assert outcome == ("timeout", False)


@pytest.mark.parametrize("flags", [(), ("--protocol", "poll")])
async def test_a_stopping_worker_completes_a_job_whose_children_need_not_finish(
    observed: ObservedNode, start_process: StartProcess, tmp_path: Path, flags: tuple[str, ...]
) -> None:
    source = APP.replace('name="shop"', 'name="shop", children_must_finish=False')
    worker = await start_process(source, "--grace-seconds", "3", *flags)
    trial = Trial(observed, tmp_path)
    jobs = [await trial.add(task, "plain", "return", STUBBORN) for task in ("process", "thread")]
    worker.terminate()
    await ended(worker)
    for job_id, pid in jobs:
        job = observed.job(job_id)
        assert job["status"] == "completed"
        assert "children_must_finish=True" in job["warnings"][0]
        assert job["cost"] is None or job["cost"]["micros"] == 0
        assert not is_alive(pid)


BATCH_TASK = """
from quorate import Batch

@app.task(batch=Batch(size=2, wait=2))
def batch(lines: list[str]) -> None:
    Popen(lines[0], shell=True)
"""


async def test_a_job_completes_only_with_children_that_must_finish(
    observed: ObservedNode, start_process: StartProcess, tmp_path: Path
) -> None:
    worker = await start_process(APP + BATCH_TASK, "--grace-seconds", "1")
    trial = Trial(observed, tmp_path)
    tasks = ("process", "thread", "async")
    for task in tasks:
        assert await trial.run(task, "helper", "return") == ("returned", True)
        job_id, pid = await trial.add(task, "plain", "finish", "sleep 0.2")
        job = await observed.finished(job_id)
        assert (job["status"], job.get("warnings"), is_alive(pid)) == ("completed", None, False)

    batch = [await observed.add("batch", FOREVER) for _ in range(2)]
    runs = [trial.run(task, "plain", "time out", STUBBORN, timeout_seconds=3) for task in tasks]
    assert await asyncio.gather(*runs) == [("timeout", False)] * 3

    jobs = dict(
        [await trial.add(task, "plain", "return", STUBBORN, max_retries=1) for task in tasks]
    )
    once, _ = await trial.add("thread", "silenced", "return", STUBBORN)
    worker.terminate()
    await ended(worker)
    assert observed.job(once)["error_type"] == "worker_stopped"
    for job in map(observed.job, [*jobs, *batch]):
        assert (job["status"], job["failures"]) == ("pending", 0)
    assert not any(map(is_alive, jobs.values()))


async def test_a_task_overrides_whether_children_must_finish(
    observed: ObservedNode, start_process: StartProcess, tmp_path: Path
) -> None:
    await start_process(APP + 'app.task("lenient", children_must_finish=False)(start)')
    trial = Trial(observed, tmp_path)
    job_id, _ = await trial.add("lenient", "plain", "return", FOREVER, timeout_seconds=3)
    job = await observed.finished(job_id)
    assert (job["status"], len(job["warnings"])) == ("completed", 1)


# Each start of a program invites a job to fork, at the moment when `Popen` has its pipes open.
FORKING_APP = """
import asyncio, multiprocessing, subprocess, threading, time
from quorate import Scheduler

app = Scheduler(name="shop")
ready, invited, forked = threading.Event(), threading.Event(), threading.Event()
fork_exec = subprocess._fork_exec

def slow_fork_exec(*args):
    if ready.is_set():
        invited.set()
        forked.wait(0.5)
    return fork_exec(*args)

subprocess._fork_exec = slow_fork_exec

@app.task()
def fork() -> None:
    ready.set()
    invited.wait()
    multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,), daemon=True).start()
    forked.set()

@app.task()
def is_ready() -> None:
    ready.wait()

@app.task()
async def blocking() -> None:
    subprocess.run(["true"])
"""


@pytest.mark.parametrize(("task", "payload"), [("command", {"command": "true"}), ("blocking", {})])
async def test_a_fork_does_not_block_the_start_of_a_program(
    observed: ObservedNode, start_process: StartProcess, task: str, payload: Any
) -> None:
    await start_process(FORKING_APP, "--command")
    fork = await observed.add("fork")
    await observed.finished(await observed.add("is_ready"))
    for job_id in (await observed.add(task, payload), fork):
        assert (await observed.finished(job_id))["status"] == "completed"


# Like loguru, this module locks its handler around a fork, and the handler runs a program.
FORK_HOOK = """
import os, threading
handler, is_logging, is_forking = threading.Lock(), threading.Event(), threading.Event()
os.register_at_fork(
    before=lambda: (is_forking.set(), handler.acquire()),
    after_in_parent=handler.release,
    after_in_child=handler.release,
)
"""
FORK_HOOK_TASKS = """
import multiprocessing, subprocess, threading
from quorate import Scheduler

app = Scheduler(name="shop")

def log() -> None:
    with handler:
        is_forking.clear()
        is_logging.set()
        is_forking.wait()
        subprocess.run(["true"])

@app.task()
def fork(how: str) -> None:
    thread = threading.Thread(target=log)
    thread.start()
    is_logging.wait()
    if how == "preexec":
        subprocess.run(["true"], preexec_fn=int)
    else:
        multiprocessing.get_context("fork").Process(target=int).start()
    thread.join()
"""


@pytest.mark.parametrize("how", ["process", "preexec"])
async def test_a_fork_hook_may_wait_for_a_thread_that_starts_a_program(
    observed: ObservedNode, start_process: StartProcess, how: str
) -> None:
    await start_process(FORK_HOOK + FORK_HOOK_TASKS)
    job_id = await observed.add("fork", how, timeout_seconds=5, max_retries=0)
    assert (await observed.finished(job_id))["status"] == "completed"


def test_a_fork_hook_that_is_older_than_quorate_causes_no_deadlock() -> None:
    main = "from quorate.executors.process_hooks import track_processes as t; t(); fork('process')"
    program = FORK_HOOK + FORK_HOOK_TASKS + main
    subprocess.run([sys.executable, "-c", program], check=True, timeout=20)
