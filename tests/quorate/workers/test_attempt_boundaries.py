"""Tests what an attempt starts with and what it waits for: context variables, hooks, processes."""

import asyncio
import functools
import os
import signal
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import pytest
from observed_nodes import (
    ObservedCluster,
    ObservedNode,
    StartProcess,
    StartWorker,
    ended,
    simulation,
)

from quorate import Context, JobFailed, Scheduler, Worker
from quorate.testing import eager, simulated

pytestmark = pytest.mark.usefixtures("forked")

PUSHED: ContextVar[str] = ContextVar("pushed", default="unset")
HOOKED: ContextVar[str] = ContextVar("hooked", default="unset")


def decorated(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return wrapper


def reading_app(nodes: Any) -> Scheduler:
    app, tokens = Scheduler(nodes, name="shop"), []

    @app.hooks.worker_start
    async def start() -> None:
        await asyncio.sleep(0)
        tokens.append(HOOKED.set("hook"))

    @app.hooks.worker_stop
    def stop() -> None:
        HOOKED.reset(tokens.pop())

    @app.task()
    def plain() -> list[str]:
        seen = [PUSHED.get(), HOOKED.get()]
        HOOKED.set("changed")
        return seen

    @app.task()
    async def awaited() -> list[str]:
        return list(plain.function())

    return app


async def read_twice(app: Scheduler) -> list[Any]:
    return [await (await app.submit(name)).result() for name in ["plain", "awaited"] * 2]


async def test_a_worker_without_an_application_passes_on_no_variables(
    observed: ObservedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = reading_app(observed.urls)
    monkeypatch.setattr("quorate.extension_registry.added_tasks", lambda: [*app.tasks.values()])
    PUSHED.set("import")
    async with Worker(nodes=observed.urls):
        assert await read_twice(app) == [["unset", "unset"]] * 4
    await app.close()


async def test_jobs_get_only_the_variables_of_hooks(
    observed: ObservedNode, start_worker: StartWorker
) -> None:
    PUSHED.set("import")
    HOOKED.set("hook")  # The hook sets the same value again.
    app = reading_app(observed.urls)
    await start_worker(app)
    assert await read_twice(app) == [["unset", "hook"]] * 4
    await app.close()


async def test_the_test_kit_gives_jobs_the_same_variables(caplog: pytest.LogCaptureFixture) -> None:
    PUSHED.set("import")
    app = reading_app("http://127.0.0.1:1")
    with eager(app):
        assert await read_twice(app) == [["unset", "hook"]] * 4
    async with simulated(app, nodes=1, workers=1):
        assert await read_twice(app) == [["unset", "hook"]] * 4
    assert "lifecycle hook" not in caplog.text


def hooked_app(nodes: Any, said: list[Any]) -> Scheduler:
    app = Scheduler(nodes, name="shop")

    @app.hooks.job_scope
    @contextmanager
    def session() -> Iterator[None]:
        HOOKED.set("session")
        said.append("open")
        try:
            yield
        finally:
            said.append("close")

    @app.hooks.job_scope
    @asynccontextmanager
    async def async_session() -> AsyncIterator[None]:
        said.append("async open")
        try:
            yield
        finally:
            said.append("async close")

    @app.hooks.after_job
    def after(ctx: Context, error: BaseException | None) -> None:
        said.append(type(error).__name__)

    async def body(how: str) -> int:
        await asyncio.sleep(3600 if how == "hang" else 0)
        said.append(HOOKED.get())
        if how == "raise":
            raise KeyError(how)
        return id(asyncio.get_running_loop())

    def unmarked(how: str) -> Any:
        return body(how)

    app.task("async", max_retries=0)(body)
    app.task("wrapped", max_retries=0)(decorated(body))
    app.task("unmarked", max_retries=0)(unmarked)
    return app


def around(*inside: str, error: str) -> list[str]:
    return ["open", "async open", *inside, "async close", "close", error]


@pytest.mark.parametrize("task", ["async", "wrapped", "unmarked"])
async def test_hooks_surround_the_awaited_result(
    observed: ObservedNode, start_worker: StartWorker, task: str
) -> None:
    said: list[Any] = []
    app = hooked_app(observed.urls, said)
    await start_worker(app)
    assert await (await app.submit(task, "return")).result() == id(asyncio.get_running_loop())
    failed = await (await app.submit(task, "raise")).wait()
    late = await (await app.submit(task, "hang", timeout=1)).wait()
    assert (failed.error_type, late.error_type) == ("KeyError", "timeout")
    assert said == [
        *around("session", error="NoneType"),
        *around("session", error="KeyError"),
        *around(error="CancelledError"),
    ]
    await app.close()


@pytest.mark.real
@pytest.mark.parametrize("task", ["async", "wrapped", "unmarked"])
def test_hooks_surround_the_awaited_result_under_eager(task: str) -> None:
    said: list[Any] = []
    app = hooked_app("http://127.0.0.1:1", said)
    with eager(app):
        assert len({app.submit_sync(name, "return").result() for name in (task, "async")}) == 1
        said.clear()
        with pytest.raises(JobFailed, match="timeout"):
            app.submit_sync(task, "hang", timeout=0.01).result()
    assert said in (around(error="CancelledError"), [])  # A stall may use up the timeout first.


@simulation()
async def test_a_decorated_durable_function_is_resumed_inside_its_hooks(
    cluster: ObservedCluster,
) -> None:
    app, errors = cluster.app, list[str]()
    app.hooks.after_job(lambda ctx, error: errors.append(type(error).__name__))

    @app.task()
    @decorated
    async def order(ctx: Context) -> int:
        first = await ctx.run("first", lambda: len(errors))
        await ctx.sleep("pause", "2m")
        return int(first) + 1

    await cluster.start_worker()
    assert await (await order.submit()).result("1h") == 1
    assert errors == ["CancelledError", "NoneType"]


# -- the test kit --------------------------------------------------------------------------------


def test_eager_runs_the_start_hooks_and_all_async_jobs_on_one_loop() -> None:
    app, loops = Scheduler("http://127.0.0.1:1", name="shop"), []

    def note() -> None:
        loops.append((asyncio.get_running_loop(), threading.current_thread()))

    app.hooks.worker_start(note)
    app.hooks.worker_stop(note)

    @app.task()
    async def query(number: int) -> None:
        note()

    @app.task()
    def parent() -> None:
        query.submit_sync(1)

    with eager(app) as jobs:
        query.submit_sync(1)
        query.submit_many_sync([2, 3])
        parent.submit_sync()
        with jobs.held():
            query.submit_sync(4)
    assert len(loops) == 7
    assert set(loops) == {(loops[0][0], threading.current_thread())}
    assert loops[0][0].is_closed()


def test_eager_raises_a_failed_start_hook() -> None:
    app = reading_app("http://127.0.0.1:1")
    app.hooks.worker_start(lambda: 1 / 0)
    with eager(app), pytest.raises(Exception, match="failed: ZeroDivisionError"):
        app.submit_sync("plain")


def test_eager_can_raise_the_exception_of_a_job_that_has_failed_for_good() -> None:
    app = Scheduler("http://127.0.0.1:1", name="shop")

    @app.task(max_retries=1)
    def mail(failures: int, ctx: Context) -> None:
        if ctx.attempt <= failures:
            raise ConnectionError("busy")

    @app.task()
    def parent() -> None:
        mail.submit_sync(9)

    with eager(app, raises=True) as jobs:
        mail.submit_sync(1)
        with pytest.raises(ConnectionError, match="busy"):
            parent.submit_sync()
        with pytest.raises(ConnectionError), jobs.held():
            mail.submit_sync(9)
    assert [job.status for job in jobs] == ["completed", "completed", "failed", "failed"]


@pytest.mark.real
def test_a_job_that_blocks_the_loop_of_eager_can_still_submit() -> None:
    app = Scheduler("http://127.0.0.1:1", name="shop")

    @app.task()
    async def leaf() -> int:
        return 1

    @app.task()
    async def blocks() -> int:
        results = [leaf.submit_sync().result()]
        thread = threading.Thread(target=lambda: results.append(leaf.submit_sync().result()))
        thread.start()
        thread.join()
        return sum(results) + await asyncio.to_thread(lambda: leaf.submit_sync().result())

    with eager(app):
        assert blocks.submit_sync().result() == 3


# -- processes -----------------------------------------------------------------------------------

APP = """
import asyncio, contextlib, contextvars, os, subprocess, threading, time
from concurrent import futures
from concurrent.futures import ThreadPoolExecutor
from quorate import Context, Scheduler
from quorate.executors import job_processes
from quorate.worker import runner

runner.COOPERATIVE_SECONDS = job_processes.TERM_SECONDS = 0.2
app = Scheduler(name="shop")
SESSION = contextvars.ContextVar("session", default="unset")
SESSION.set("import")

def start(how: str, line: str) -> None:
    if how == "system":
        os.system(line)
    elif how == "run":
        subprocess.run(line, shell=True, capture_output=True)
    elif how == "give up":
        subprocess.run(line, shell=True, timeout=0.5)
    elif how == "pool":
        with ThreadPoolExecutor() as pool:
            pool.submit(start, "run", line).result()
    elif how == "join":
        thread = threading.Thread(target=start, args=("run", line))
        thread.start()
        time.sleep(0.2)
        thread.join()
    elif how in ("fork", "spawn", "forkserver", "daemon"):
        import multiprocessing
        kind = multiprocessing.get_context("fork" if how == "daemon" else how).Process
        process = kind(target=os.system, args=(line,), daemon=how == "daemon")
        process.start()
        process.join()
    elif how == "fork and poll":
        import multiprocessing
        process = multiprocessing.Process(target=os.system, args=(line,))
        process.start()
        while process.is_alive():
            time.sleep(0.01)
    elif how in ("map", "imap"):
        import multiprocessing
        with multiprocessing.Pool(2) as pool:
            list(getattr(pool, how)(os.system, [line]))
    elif how == "close":
        import multiprocessing
        pool = multiprocessing.Pool(2)
        pool.apply_async(os.system, (line,))
        pool.close()
        pool.join()
    elif how == "finally":
        import multiprocessing
        pool = multiprocessing.Pool(2)
        try:
            pool.map(os.system, [line])
        finally:
            pool.close()
            pool.join()
    elif how == "thread pool":
        from multiprocessing.pool import ThreadPool
        with ThreadPool(2) as pool:
            pool.map(func=os.system, iterable=[line])
    elif how == "process pool":
        with futures.ProcessPoolExecutor(2) as pool:
            pool.submit(os.system, line).result()
    elif how == "as completed":
        pool = futures.ProcessPoolExecutor(2)
        try:
            list(futures.as_completed([pool.submit(os.system, line)]))
        finally:
            pool.shutdown()
    else:
        subprocess.Popen(line, shell=True, start_new_session=how == "detach")
    if how == "raise":
        raise KeyError(how)

app.task("thread")(start)
app.task("process", kind="process")(start)

@app.task("async")
async def start_async(how: str, line: str) -> None:
    if how == "executor":
        await asyncio.get_running_loop().run_in_executor(None, start, "run", line)
    elif how == "process pool":
        with futures.ProcessPoolExecutor(2) as pool:
            await asyncio.get_running_loop().run_in_executor(pool, os.system, line)
    elif how == "map":
        await asyncio.to_thread(start, how, line)
    elif how == "to_thread":
        await asyncio.to_thread(start, "run", line)
    else:
        await (await asyncio.create_subprocess_shell(line)).wait()


pools = {}

@app.task()
async def share_pools(line: str) -> list[int]:
    import multiprocessing
    if not pools:
        pools.update(executor=futures.ProcessPoolExecutor(1), pool=multiprocessing.Pool(1))
    await asyncio.wrap_future(pools["executor"].submit(os.system, line))
    return [pools["executor"].submit(os.getpid).result(), pools["pool"].apply(os.getpid)]

stack = contextlib.ExitStack()

@app.task()
def use_pool(how: str, line: str) -> int:
    import multiprocessing
    if how not in pools:
        pools[how] = stack.enter_context(multiprocessing.Pool(1))
    result = pools[how].apply_async(os.system, (line,))
    if how == "raise" and line != "true":
        raise KeyError(how)
    while how == "poll" and not result.ready():
        result.wait(0.05)
    return result.get()

@app.task()
def use_executor(how: str, line: str) -> int:
    pools[how] = futures.ProcessPoolExecutor(1)
    return pools[how].submit(os.system, line).result()

@app.task("step")
async def start_in_step(how: str, line: str, ctx: Context) -> None:
    await ctx.run("load", start, how, line)

@app.task(kind="process")
def session() -> str:
    value = SESSION.get()
    SESSION.set("changed")
    return value
"""


def is_alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


async def pid_in(path: Path) -> int:
    async with asyncio.timeout(60):
        while not path.exists() or not path.read_text():  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    return int(path.read_text())


AWAITED = [
    ("thread", "run"),
    ("thread", "system"),
    ("async", ""),
    ("async", "to_thread"),
    ("step", "run"),
]
INDIRECT = [
    ("thread", "pool"),
    ("thread", "join"),
    ("thread", "give up"),
    ("async", "executor"),
    ("step", "pool"),
    ("thread", "thread pool"),
    ("process", "run"),
    ("process", "give up"),
    ("command", ""),
]
POOL_USES = ("map", "imap", "close", "finally", "process pool", "as completed")
POOLS = [("thread", how) for how in POOL_USES]
JOINED = [("thread", "fork"), ("thread", "daemon"), ("step", "map"), ("async", "process pool")]
STARTED = [
    ("thread", "spawn"),
    ("thread", "forkserver"),
    ("thread", "fork and poll"),
    ("async", "map"),
]


@pytest.mark.real
@pytest.mark.counts_work
@pytest.mark.parametrize(
    "cases",
    [AWAITED, INDIRECT, JOINED + POOLS, STARTED],
    ids=["awaited", "indirect", "joined", "started"],
)
async def test_a_retry_never_runs_beside_the_processes_of_a_timed_out_attempt(
    observed: ObservedNode,
    start_process: StartProcess,
    tmp_path: Path,
    cases: list[tuple[str, str]],
) -> None:
    await start_process(APP, "--slots", "16", "--command")
    await observed.finished(await observed.add("session"))  # The process pool is ready.
    jobs = {}
    for number, (task, how) in enumerate(cases):
        pid = tmp_path / str(number)
        # The first attempt leaves a descendant that ignores SIGTERM, in the process group of
        # `timeout`. The second one looks for it.
        program = "trap '' TERM; exec sleep 100"
        first = f'timeout 100 sh -c "echo \\$\\$ > {pid}; {program}" & wait'
        second = f"grep -s '^State:.[RSD]' /proc/$(cat {pid})/status >> {pid}.seen; true"
        line = f"if test -e {pid}; then {second}; else {first}; fi"
        payload = {"command": line} if task == "command" else {"how": how, "line": line}
        # On a busy machine, a retry can time out too while it starts an interpreter.
        job_id = await observed.add(task, payload, timeout_seconds=3, max_retries=15)
        jobs[task, how] = job_id, Path(f"{pid}.seen")
    overlaps = []
    for case, (job_id, seen) in jobs.items():
        job = await observed.finished(job_id)
        assert job["status"] == "completed", (case, job.get("error_message"))
        overlaps += [case] if not seen.exists() or seen.read_text() else []
    assert overlaps == []


@pytest.mark.real
@pytest.mark.counts_work
@pytest.mark.parametrize("end", [signal.SIGKILL, signal.SIGTERM])
async def test_a_shared_pool_outlives_a_stopped_job_but_not_the_worker(
    observed: ObservedNode, start_process: StartProcess, tmp_path: Path, end: int
) -> None:
    worker = await start_process(APP)
    done = tmp_path / "done"
    began = tmp_path / "began"
    line = f"touch {began}; sleep 2; touch {done}"
    stopped = await observed.add("share_pools", line, timeout_seconds=1, max_retries=0)
    assert (await observed.finished(stopped))["error_type"] == "timeout"
    was_done = done.exists()
    pids = (await observed.finished(await observed.add("share_pools", "true")))["output"]
    # A retry would not have run beside the call. The call never begins if the pool starts slowly.
    assert was_done == began.exists()
    assert all(map(is_alive, pids))
    os.kill(worker.pid, end)
    assert "forcing the exit" not in await ended(worker)
    async with asyncio.timeout(60):
        while any(map(is_alive, pids)):  # noqa: ASYNC110
            await asyncio.sleep(0.05)


@pytest.mark.real
@pytest.mark.counts_work
async def test_a_failed_job_waits_for_its_calls_in_a_pool_that_it_leaves_open(
    observed: ObservedNode,
    start_process: StartProcess,
    tmp_path: Path,
) -> None:
    await start_process(APP)
    # From Python 3.14 on, the first pool starts a fork server, which can outlast the timeout below.
    first = await observed.add("use_pool", {"how": "first", "line": "true"})
    assert (await observed.finished(first))["status"] == "completed"

    async def check(how: str) -> None:
        begun, ended = tmp_path / f"{how}-begun", tmp_path / f"{how}-ended"
        payload = {"how": how, "line": f"touch {begun}; sleep 2; touch {ended}"}
        for _ in range(5):  # On a busy machine, the job can time out before it calls the pool.
            job_id = await observed.add("use_pool", payload, timeout_seconds=1, max_retries=0)
            assert (await observed.finished(job_id))["status"] == "failed"
            if begun.exists():
                break
        assert ended.exists()
        job_id = await observed.add("use_pool", {"how": how, "line": "true"}, max_retries=0)
        assert (await observed.finished(job_id))["status"] == "completed"

    await asyncio.gather(*map(check, ["get", "poll", "raise"]))


@pytest.mark.real
@pytest.mark.counts_work
async def test_a_worker_that_exits_ends_the_calls_of_a_job_before_it_returns_the_job(
    observed: ObservedNode, start_process: StartProcess, tmp_path: Path
) -> None:
    # On a busy machine, the worker could reach its shutdown deadline before it returns the jobs.
    no_deadline = "import quorate.worker\nquorate.worker.SHUTDOWN_SECONDS = 600\n"
    source = APP + no_deadline
    worker = await start_process(source, "--grace-seconds", "0")
    jobs = {}
    for task in ("use_pool", "use_executor"):
        payload = {"how": task, "line": f"echo $$ > {tmp_path / task}; exec sleep 100"}
        job_id = await observed.add(task, payload)
        jobs[job_id] = await pid_in(tmp_path / task)
    worker.terminate()
    for job_id, pid in jobs.items():
        await observed.until(lambda job_id=job_id: observed.job(job_id)["status"] == "pending")
        assert not is_alive(pid)
    await ended(worker)


@pytest.mark.real
@pytest.mark.counts_work
async def test_a_job_ends_with_its_processes(
    observed: ObservedNode, start_process: StartProcess, tmp_path: Path
) -> None:
    worker = await start_process(APP, "--slots", "1", "--command")

    async def run(task: str, how: str, line: str) -> Any:
        job_id = await observed.add(task, {"how": how, "line": line}, max_retries=0)
        return (await observed.finished(job_id))["status"]

    for task in ("thread", "process"):
        done, late = tmp_path / f"{task}-done", tmp_path / f"{task}-late"
        assert await run(task, "leave", f"sleep 0.3; touch {done}") == "completed"
        assert done.exists()
        assert await run(task, "raise", f"sleep 100; touch {late}") == "failed"
        commands = (path for path in Path("/proc").glob("[0-9]*/cmdline"))
        assert not any(str(late).encode() in read_or_empty(path) for path in commands)
    done = tmp_path / "command-done"
    command = {"command": f"timeout 100 sh -c 'sleep 0.3; touch {done}' & sleep 0.1"}
    await observed.finished(await observed.add("command", command))
    assert done.exists()
    for _ in range(2):
        assert (await observed.finished(await observed.add("session")))["output"] == "unset"
    assert await run("thread", "detach", f"echo $$ > {tmp_path}/pid; exec sleep 100") == "completed"
    pid = await pid_in(tmp_path / "pid")
    assert is_alive(pid)
    os.kill(worker.pid, signal.SIGKILL)
    async with asyncio.timeout(60):
        while is_alive(pid):  # noqa: ASYNC110
            await asyncio.sleep(0.05)


def read_or_empty(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError:
        return b""
