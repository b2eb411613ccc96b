"""Tests tasks that run in their own processes, which isolate their jobs from each other."""

import asyncio
import importlib
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import ModuleType

import pytest
from observed_nodes import ObservedNode, StartWorker

from quorate import Scheduler
from quorate.application.context import Context
from quorate.errors import TaskDefinitionError
from quorate.executors import Tools, executors_for
from quorate.executors import process_messages as wire
from quorate.executors.new_interpreter import PROCESS_PROGRAM
from quorate.executors.process_child import Process
from quorate.executors.process_function import ProcessFunction

pytestmark = pytest.mark.usefixtures("forked")

ROOT = Path(__file__).parents[3]
MODULE = """
import ctypes, os, threading, time
from quorate import Context, NonRetryable, Scheduler, current

app = Scheduler(name="shop")

@app.task(kind="process")
def add(left: int, right: int = 2) -> dict[str, int]:
    return {"sum": left + right, "pid": os.getpid()}

@app.task(kind="process")
def says(ctx: Context) -> str:
    ctx.log("caf\\udce9")
    ctx.progress(0.5, "half")
    return f"{current().job_id} attempt {ctx.attempt} at {ctx.worker_id}"

@app.task(kind="process")
def identify(ctx: Context) -> str:
    return ctx.public_id

@app.task(kind="process")
def fails(final: bool) -> None:
    raise (NonRetryable if final else ValueError)("no")

@app.task(kind="process")
def crashes() -> None:
    ctypes.string_at(0)

@app.task(kind="process")
def hangs() -> None:
    threading.Event().wait()

grown = []

@app.task(kind="process")
def grows(megabytes: int) -> int:
    grown.append(b"x" * (megabytes << 20))
    return os.getpid()

@app.task(kind="process")
def looks(ctx: Context) -> str:
    ctx.progress(0.1)
    while not ctx.cancelled:
        time.sleep(0.01)
    return "saved"

@app.task()
def plain() -> int:
    return os.getpid()

@app.task(kind="process")
def submits_to() -> list[str]:
    return app.nodes

class Cart:
    @staticmethod
    @app.task("cart.clear", kind="process")
    def clear() -> int:
        return os.getpid()

@app.workflow("photos").task(kind="process")
def resize(path: str) -> int:
    return os.getpid()
"""


@pytest.fixture
def module(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, observed: ObservedNode
) -> Iterator[ModuleType]:
    (tmp_path / "pool_tasks.py").write_text(MODULE)
    monkeypatch.syspath_prepend(tmp_path)
    import pool_tasks  # type: ignore[import-not-found]

    pool_tasks.app.use_nodes(observed.urls)
    yield pool_tasks
    del sys.modules["pool_tasks"]


@pytest.mark.real
async def test_functions_run_in_warm_processes_and_fail_as_elsewhere(
    observed: ObservedNode, module: ModuleType, start_worker: StartWorker
) -> None:
    ids = [await observed.add("add", {"left": 1}) for _ in range(2)]
    ids += [
        await observed.add("says"),
        await observed.add("fails", False, max_retries=0),
        await observed.add("fails", True),
    ]
    inner = [await observed.add("photos.resize", "a.jpg"), await observed.add("cart.clear")]
    nodes_id = await observed.add("submits_to")
    identified = [module.app.handle(await observed.add("identify")) for _ in range(2)]
    worker = await start_worker(module.app, slots=1)
    first, second, said, failed, final = [await observed.finished(job_id) for job_id in ids]
    assert first["output"]["sum"] == 3
    assert first["output"] == second["output"]
    assert first["output"]["pid"] != os.getpid()
    assert (said["output"], said["log"]) == (f"{ids[2]} attempt 1 at w1", r"caf\udce9")
    assert (failed["error_type"], failed["error_message"]) == ("ValueError", "no")
    assert 'raise (NonRetryable if final else ValueError)("no")' in failed["log"]
    assert (final["error_type"], final["attempt"]) == ("NonRetryable", 1)
    for job in identified:
        assert await job.result(30) == await job.public_id()
        clone = await module.app.client.jobs.clone(job.id, dry_run=True)
        assert clone.preview.work[0].marks == ["key_read"]
    for job_id in inner:  # a step of a workflow, and a method
        assert (await observed.finished(job_id))["output"] == first["output"]["pid"]
    assert (await observed.finished(nodes_id))[
        "output"
    ] == module.app.nodes  # The worker's nodes, not those in the module.
    worker.stop()
    await worker.task  # type: ignore[attr-defined]


@pytest.mark.counts_work
@pytest.mark.real
async def test_a_crash_costs_one_job_and_nobody_else(
    observed: ObservedNode, module: ModuleType, start_worker: StartWorker
) -> None:
    neighbours = [await observed.add("looks") for _ in range(3)]
    crash = await observed.add("crashes", max_retries=1)
    worker = await start_worker(module.app, slots=5)
    job = await observed.finished(crash)
    assert (job["error_type"], job["attempt"]) == ("ProcessCrashed", 2)
    assert signal.SIGSEGV.name in job["error_message"]
    assert [observed.status(job_id) for job_id in neighbours] == ["running"] * 3
    for job_id in neighbours:
        await observed.until(partial(observed.leader.live.progress, job_id))
        observed.ask_to_stop(job_id)
        assert (await observed.finished(job_id))["output"] == "saved"
    assert worker.running == 0


@pytest.mark.real
@pytest.mark.usefixtures("no_pauses")
async def test_a_function_that_hangs_ends_at_its_timeout_with_its_process(
    observed: ObservedNode,
    module: ModuleType,
    start_worker: StartWorker,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("quorate.worker.runner.COOPERATIVE_SECONDS", 1.0)
    ready_id = await observed.add("add", {"left": 1})
    hangs_id = await observed.add("hangs", timeout_seconds=0.2, max_retries=0)
    worker = await start_worker(module.app, slots=1)
    await observed.finished(ready_id)  # now there is a process
    job = await observed.finished(hangs_id)
    assert job["error_type"] == "timeout"
    assert "in hangs\n    threading.Event().wait()" in job["log"]
    after = await observed.finished(await observed.add("add", {"left": 40}))
    assert after["output"]["sum"] == 42
    assert worker.running == 0


@pytest.mark.counts_work
@pytest.mark.real
@pytest.mark.usefixtures("no_pauses")
async def test_a_timeout_while_the_process_starts_does_not_fail_the_job(
    observed: ObservedNode, module: ModuleType, start_worker: StartWorker
) -> None:
    """The module blocks during its import until the test creates `gate`."""
    source, gate = Path(module.__file__ or ""), Path(module.__file__ or "").with_name("gate")
    begun = gate.with_name("begun")
    source.write_text(
        f"import os, time\nopen({str(begun)!r}, 'a').write('.')\n"
        f"while not os.path.exists({str(gate)!r}): time.sleep(0.01)\n{MODULE}"
    )
    job_id = await observed.add("add", {"left": 1}, timeout_seconds=2, max_retries=0)
    await start_worker(module.app, slots=5)
    await observed.until(lambda: observed.releases(job_id) > 1)
    gate.touch()
    job = await observed.finished(job_id)
    assert (job["status"], job["output"]["sum"]) == ("completed", 3)
    assert begun.read_text() == "."  # More processes would only slow the start down.


@pytest.mark.real
def test_a_process_exits_silently_when_its_worker_is_gone() -> None:
    own, other = socket.socketpair()
    own.send(b"what nobody reads")
    other.close()  # Closing with unread data gives the peer a connection reset.
    assert Process(own)._read() is None
    own, other = socket.socketpair()
    with own, other:
        other.sendall(
            wire.encode_frame(wire.Initialize([], "", sys.path, 20, False, False, {}, []))
        )
        other.close()
        argv = [sys.executable, "-c", PROCESS_PROGRAM, str(own.fileno())]
        ended = subprocess.run(
            argv, pass_fds=(own.fileno(),), cwd=ROOT, capture_output=True, text=True, check=False
        )
    assert (ended.returncode, ended.stderr) == (0, "")


@pytest.mark.real
async def test_a_job_fails_where_no_process_can_start(
    observed: ObservedNode, module: ModuleType, start_worker: StartWorker
) -> None:
    Path(module.__file__ or "").write_text("import time; time.sleep(0.2); 1 / 0")
    job_id = await observed.add("add", {"left": 1}, timeout_seconds=0.05, max_retries=0)
    await start_worker(module.app, slots=1)
    job = await observed.finished(job_id)
    assert (job["status"], job["error_type"]) == ("failed", "timeout")
    assert "no process was ready for it" in job["error_message"]


@pytest.mark.real
async def test_a_process_that_starts_slowly_serves_the_next_attempt(module: ModuleType) -> None:
    tools = Tools(slots=1)
    add = ProcessFunction(module.add, tools)
    context = Context(1, 1, "add")
    late = asyncio.ensure_future(add.start(b'{"left": 1}', lambda: context))
    await asyncio.sleep(0)  # it waits for its process
    late.cancel()
    with pytest.raises(asyncio.CancelledError, match="no process was ready"):
        await late
    process = await tools.processes().take()
    assert process.is_ready
    assert len(tools.process_groups) == 1
    tools.processes().release(process)
    await tools.processes().close()


@pytest.mark.real
async def test_plain_functions_run_in_processes_if_the_worker_has_processes_set(
    observed: ObservedNode, module: ModuleType, start_worker: StartWorker
) -> None:
    worker = await start_worker(module.app, processes=1)
    assert worker.slots == 1
    assert (await observed.finished(await observed.add("plain")))["output"] != os.getpid()


@pytest.mark.real
@pytest.mark.parametrize(
    ("options", "pids"),
    [
        ({"process_jobs_max": 2}, [0, 0, 1, 1]),
        ({"process_memory_max": 150 << 20}, [0, 0, 0, 1]),
        ({"process_jobs_max": 0}, [0, 0, 0, 0]),
    ],
)
async def test_a_process_is_replaced_when_it_is_old_or_large(
    observed: ObservedNode,
    module: ModuleType,
    start_worker: StartWorker,
    options: dict[str, int],
    pids: list[int],
) -> None:
    ids = [await observed.add("grows", megabytes) for megabytes in (1, 1, 200, 1)]
    await start_worker(module.app, processes=1, **options)
    seen = [(await observed.finished(job_id))["output"] for job_id in ids]
    assert [sorted(set(seen), key=seen.index).index(pid) for pid in seen] == pids


@pytest.mark.real
async def test_processes_import_a_package_in_the_order_of_the_worker(
    observed: ObservedNode,
    start_worker: StartWorker,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The usual layout: the application imports its tasks at the end, and they import it."""
    package = tmp_path / "parcels"
    package.mkdir()
    for name, text in {
        "__init__": "",
        "main": "import quorate\napp = quorate.Scheduler(name='shop')\nfrom . import mail, orders",
        "mail": "from .main import app\n@app.task()\ndef send() -> int: return 1",
        "orders": "from .main import app\nfrom .mail import send",
    }.items():
        (package / f"{name}.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    main = importlib.import_module("parcels.main")
    job_id = await observed.add("send")
    await start_worker(main.app, processes=1)
    assert (await observed.finished(job_id))["output"] == 1


async def test_a_function_that_no_process_could_find_is_refused_at_the_start() -> None:
    app = Scheduler(name="shop")

    @app.task(kind="process")
    def local() -> None: ...

    with pytest.raises(TaskDefinitionError, match="by importing"):
        executors_for(app.tasks.values(), Tools(1))
