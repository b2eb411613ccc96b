"""Tests that a worker withstands what tasks do to its process: forks, signals, threads, leaks."""

import resource
import signal
from collections.abc import Iterator
from functools import partial

import msgspec
import pytest
from observed_nodes import ObservedNode, StartProcess, ended

from quorate.executors import BUILT_IN, Tools
from quorate.executors.command import CommandFailed
from quorate.testing import ContextStub

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("forked")]

APP = """
import asyncio, atexit, os, signal, sys, threading, time
from quorate import Scheduler
from quorate.utils import stop_signals as signals

signals.AGAIN_SECONDS = 0.01
app = Scheduler(name="shop")
left = []

def fork(leaves: bool) -> str:
    child = os.fork()
    if child == 0:
        if leaves:
            sys.exit(3)
        return "child"
    _, status = os.waitpid(child, 0)
    return f"its child ended with exit code {os.waitstatus_to_exitcode(status)}"

@app.task()
async def forks_async(leaves: bool) -> str:
    return fork(leaves)

app.task("forks_thread")(fork)
app.task("forks_process", kind="process")(fork)

@app.task()
async def handles_signals(ignores: bool) -> None:
    if ignores:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    else:  # as servers do when they end
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, print)
        loop.remove_signal_handler(signal.SIGTERM)

@app.task()
async def stops_loop(exits: bool) -> None:
    if not exits:
        asyncio.get_running_loop().stop()
        return

    async def part() -> None:
        sys.exit("no more")

    async with asyncio.TaskGroup() as group:
        group.create_task(part())

@app.task()
async def sets_alarm() -> None:
    signal.signal(signal.SIGALRM, lambda *_: 1 / 0)

@app.task()
async def blocks() -> None:
    time.sleep(600)

@app.task(kind="process")
def leaves_alarm() -> None:
    signal.signal(signal.SIGALRM, lambda *_: 1 / 0)
    signal.setitimer(signal.ITIMER_REAL, 0.05)
    raise ValueError("before it could be taken back")

@app.task(kind="process")
def sleeps() -> None:
    time.sleep(0.1)

@app.task()
def leaks() -> None:
    try:
        while True:
            left.append(open("/dev/null"))
    finally:
        left.pop().close()  # The worker may also have had a file or a connection open meanwhile.

@app.hooks.worker_stop
async def close() -> None:
    if "hook" in left:
        await asyncio.Event().wait()

@app.task()
async def leaves_behind(what: str) -> None:
    left.append(what)
    if what == "call":
        asyncio.get_running_loop().run_in_executor(None, time.sleep, 600)
    elif what == "thread":
        threading.Thread(target=time.sleep, args=(600,)).start()
    elif what == "exit handler":
        atexit.register(time.sleep, 600)
"""


@pytest.fixture
def start(start_process: StartProcess) -> StartProcess:
    return partial(start_process, APP)


@pytest.mark.counts_work
@pytest.mark.parametrize("kind", ["async", "thread", "process"])
async def test_the_child_of_a_task_that_forks_ends_where_the_function_does(
    observed: ObservedNode, start: StartProcess, kind: str
) -> None:
    """The forked child has a copy of the worker, including its connections and its other jobs."""
    neighbour = await observed.add("simulate", {"execution_time_ms": 300})
    jobs = [await observed.add(f"forks_{kind}", leaves, max_retries=0) for leaves in (True, False)]
    process = await start("--slots", "3")
    outputs = [(await observed.finished(job_id)).get("output") for job_id in jobs]
    assert outputs == [f"its child ended with exit code {code}" for code in (3, 0)]
    assert (await observed.finished(neighbour))["attempt"] == 1
    process.terminate()
    await ended(process)
    assert process.returncode == 0


@pytest.mark.in_ci
@pytest.mark.parametrize("ignores", [True, False])
async def test_a_worker_whose_signals_a_task_has_changed_can_be_stopped(
    observed: ObservedNode, start: StartProcess, ignores: bool
) -> None:
    job_id = await observed.add("handles_signals", ignores)
    process = await start()
    await observed.finished(job_id)
    last = await observed.add(
        "simulate", {"execution_time_ms": 100}
    )  # Ten times the interval at which the worker restores its signal handlers.
    await observed.finished(last)
    process.terminate()
    assert "shutting down" in await ended(process)
    assert process.returncode == 0


@pytest.mark.counts_work
@pytest.mark.parametrize("options", [(), ("--restart",)])
async def test_a_worker_whose_terminal_is_closed_hands_its_jobs_back(
    observed: ObservedNode, start: StartProcess, options: tuple[str, ...]
) -> None:
    job_id = await observed.add("simulate", {"execution_time_ms": 600_000})
    hear = partial(signal.signal, signal.SIGHUP, signal.SIG_DFL)  # tests may be under nohup
    process = await start("--grace-seconds", "0.1", *options, preexec_fn=hear)
    await observed.until(lambda: observed.status(job_id) == "running")
    for _ in range(2):  # from the kernel, and from the shell
        process.send_signal(signal.SIGHUP)
    await ended(process)
    assert process.returncode == 0
    assert (observed.status(job_id), observed.releases(job_id)) == ("pending", 1)


@pytest.mark.in_ci
@pytest.mark.parametrize("options", [(), ("--restart",)])
async def test_a_worker_under_nohup_goes_on_when_its_terminal_is_closed(
    observed: ObservedNode, start: StartProcess, options: tuple[str, ...]
) -> None:
    ignore = partial(signal.signal, signal.SIGHUP, signal.SIG_IGN)
    process = await start(*options, preexec_fn=ignore)
    process.send_signal(signal.SIGHUP)
    job_id = await observed.add("simulate", {"execution_time_ms": 100})
    assert (await observed.finished(job_id))["attempt"] == 1
    process.terminate()
    await ended(process)
    assert process.returncode == 0


@pytest.mark.in_ci
@pytest.mark.parametrize("what", ["call", "thread", "exit handler", "hook"])
async def test_a_worker_exits_whatever_a_task_has_left_behind(
    observed: ObservedNode, start: StartProcess, what: str
) -> None:
    job_id = await observed.add("leaves_behind", what)
    process = await start("--grace-seconds", "0.1")
    await observed.finished(job_id)
    process.terminate()
    assert "did not finish in time" in await ended(process)
    assert process.returncode == 0


async def test_commands_report_exit_codes_although_the_application_ignores_sigchld(
    observed: ObservedNode, start_process: StartProcess
) -> None:
    job_id = await observed.add("command", {"command": "exit 3"}, max_retries=0)
    await start_process(f"{APP}\nsignal.signal(signal.SIGCHLD, signal.SIG_IGN)", "--command")
    assert "exit code 3" in (await observed.finished(job_id))["error_message"]


@pytest.mark.counts_work
async def test_a_job_that_stops_the_event_loop_ends_alone(
    observed: ObservedNode, start: StartProcess
) -> None:
    neighbour = await observed.add("simulate", {"execution_time_ms": 300})
    exits, stops = [
        await observed.add("stops_loop", exits, max_retries=0) for exits in (True, False)
    ]
    process = await start("--slots", "3")
    assert (await observed.finished(exits))["error_message"] == "no more"
    assert (await observed.finished(stops))["status"] == "completed"
    assert (await observed.finished(neighbour))["attempt"] == 1
    process.terminate()
    assert "the worker continues" in await ended(process)
    assert process.returncode == 0


async def test_alarms_of_a_task_do_not_ring_in_others(
    observed: ObservedNode, start: StartProcess
) -> None:
    left = [await observed.add("sets_alarm"), await observed.add("leaves_alarm", max_retries=0)]
    process = await start("--slots", "1")
    for job_id in left:
        await observed.finished(job_id)
    slow = await observed.add("sleeps", max_retries=0)
    blocked = await observed.add("blocks", timeout_seconds=0.2, max_retries=0)
    assert (await observed.finished(slow))["status"] == "completed"
    assert (await observed.finished(blocked))["error_type"] == "timeout"
    process.terminate()
    await ended(process)


async def test_a_worker_whose_tasks_leave_no_file_descriptor_free_starts_anew(
    observed: ObservedNode, start: StartProcess
) -> None:
    observed.set_worker_ttl(1.0)
    leak = await observed.add("leaks", max_retries=0)
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = partial(resource.setrlimit, resource.RLIMIT_NOFILE, (256, most))
    process = await start("--command", "--slots", "1", preexec_fn=limit)
    assert "Too many open files" in (await observed.finished(leak))["error_message"]
    await observed.until(lambda: observed.workers == [2])
    job_id = await observed.add("command", {"command": "echo done"}, max_retries=0)
    assert (await observed.finished(job_id))["status"] == "completed"
    process.terminate()
    assert "used up its file descriptors" in await ended(process)
    assert process.returncode == 0


@pytest.fixture
def ignored_children() -> Iterator[None]:
    before = signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    yield
    signal.signal(signal.SIGCHLD, before)


async def test_a_command_whose_exit_code_is_lost_is_no_success(ignored_children: None) -> None:
    tools = Tools(1)
    command = BUILT_IN["command"](tools)
    with pytest.raises(CommandFailed, match="its exit code was taken"):
        await command.start(msgspec.json.encode({"command": "exit 3"}), lambda: ContextStub("7"))
    await tools.close()
