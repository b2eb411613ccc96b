"""Tests the lifecycle hooks of an application for workers, processes and jobs."""

import asyncio
import json
import sys
import threading
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from observed_nodes import ObservedCluster, ObservedNode, StartWorker, simulation

from quorate import Context, Scheduler
from quorate.application.lifecycle_hooks import HookFailed
from quorate.errors import TaskDefinitionError

pytestmark = pytest.mark.usefixtures("forked")

MODULE = """
import json, os
from quorate import Scheduler

app = Scheduler(name="shop")
FILE = os.environ["HOOKS_FILE"]

def note(what):
    with open(FILE, "a") as file:
        file.write(json.dumps([what, os.getpid()]) + "\\n")

@app.hooks.process_start
def opened():
    note("opened")

@app.hooks.process_stop
def closed():
    note("closed")

@app.hooks.before_job
def before(ctx):
    note(f"before {ctx.job_id}")

@app.task(kind="process")
def work() -> None:
    note("works")
"""


@pytest.fixture
def module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    (tmp_path / "hook_tasks.py").write_text(MODULE)
    monkeypatch.setenv("HOOKS_FILE", str(tmp_path / "said"))
    monkeypatch.syspath_prepend(tmp_path)
    import hook_tasks  # type: ignore[import-not-found]

    yield hook_tasks
    del sys.modules["hook_tasks"]


@pytest.mark.parametrize("kind", ["async", "thread"])
async def test_hooks_run_around_each_job_where_it_runs(
    observed: ObservedNode, app: Scheduler, start_worker: StartWorker, kind: str
) -> None:
    said: list[Any] = []
    threads: set[int] = set()

    @app.hooks.before_job
    def before(ctx: Context) -> None:
        threads.add(threading.get_ident())
        said.append(("before", ctx.job_id))

    @app.hooks.after_job
    def after(ctx: Context, error: BaseException | None) -> None:
        said.append(("after", repr(error)))
        raise RuntimeError("changes nothing")

    @app.hooks.around_job
    def doubled(ctx: Context, call: Callable[[], int]) -> int:
        return 2 * call()

    @app.hooks.around_job
    async def doubled_async(ctx: Context, call: Callable[[], Awaitable[int]]) -> int:
        return 2 * await call()

    @app.task("async")
    async def of_loop(number: int) -> int:
        return plain(number)

    @app.task("thread")
    def of_thread(number: int) -> int:
        return plain(number)

    def plain(number: int) -> int:
        threads.add(threading.get_ident())
        return 10 // number

    await start_worker(app, slots=1)
    good = await app.submit(kind, 5)
    assert (await observed.finished(good.id))["output"] == 4
    bad = await app.submit(kind, 0, max_retries=0)
    assert (await observed.finished(bad.id))["error_type"] == "ZeroDivisionError"
    assert [what for what, _ in said] == ["before", "after"] * 2
    assert said[1] == ("after", "None")
    assert "ZeroDivisionError" in said[3][1]
    assert len(threads) == 1


@simulation()
async def test_a_worker_begins_and_ends_with_its_hooks(cluster: ObservedCluster) -> None:
    said: list[str] = []

    @cluster.app.hooks.worker_start
    async def open_pool() -> None:
        await asyncio.sleep(0)
        said.append(f"open, {len(cluster.workers)} workers")

    @cluster.app.hooks.process_start
    def set_up() -> None:
        said.append("set up")

    @cluster.app.hooks.worker_stop
    def close_pool() -> None:
        said.append("close")

    worker = await cluster.start_worker()
    worker.stop()
    await worker.task
    assert said == ["open, 0 workers", "set up", "close"]

    @cluster.app.hooks.worker_start
    def breaks() -> None:
        raise OSError("no database")

    with pytest.raises(HookFailed, match="the hook breaks failed: OSError: no database"):
        await cluster.start_worker()


@pytest.mark.real
async def test_a_process_has_hooks_of_its_own(
    observed: ObservedNode, module: ModuleType, start_worker: StartWorker, tmp_path: Path
) -> None:
    job_id = await observed.add("work")
    worker = await start_worker(module.app, processes=1)
    await observed.finished(job_id)
    worker.stop()
    await worker.task  # type: ignore[attr-defined]
    said = [json.loads(line) for line in (tmp_path / "said").read_text().splitlines()]
    (_, own), *rest = said
    of_process = [what for what, pid in rest if pid != own]
    assert of_process == ["opened", f"before {job_id}", "works", "closed"]
    assert said[-1] == ["closed", own]


def test_a_process_hook_must_be_a_plain_function() -> None:
    async def opened() -> None: ...

    with pytest.raises(TaskDefinitionError, match="plain function"):
        Scheduler(name="shop").hooks.process_start(opened)
