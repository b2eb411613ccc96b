"""Tests a worker's resource limits for jobs, and its restrictions on built-in tasks."""

import asyncio
import platform
import re
import sys
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from observed_nodes import ObservedNode, StartWorker

from quorate import Scheduler, Worker, WorkerRefused
from quorate.executors import JobLimits
from quorate.executors.command import require_limits

LIMITS = JobLimits(memory_bytes=2 << 30, cpu_seconds=1, open_files=64, file_bytes=1_000_000)
HERE = Path(__file__).parent  # a sandbox lets nobody write here
MODULE = """
import resource
import time
from quorate import Scheduler

app = Scheduler(name="shop")

@app.task(kind="process")
def asks(megabytes: int) -> list[int]:
    bytearray(megabytes << 20)
    kinds = (resource.RLIMIT_NOFILE, resource.RLIMIT_FSIZE)
    return [resource.getrlimit(kind)[0] for kind in kinds]

@app.task(kind="process")
def escapes(folder: str) -> list[str]:
    from pathlib import Path
    from tempfile import TemporaryFile

    with TemporaryFile():
        found = []
    try:
        Path(folder, "file").touch()
    except PermissionError as error:
        found.append(error.strerror)
    return found

@app.task(kind="process")
def computes() -> None:
    while True:
        pass

@app.task(kind="process")
def uses(cpu_seconds: float) -> None:
    end = time.process_time() + cpu_seconds
    while time.process_time() < end:
        pass
"""


def _has_sandbox() -> bool:
    try:
        require_limits(JobLimits(), sandbox=True)
    except ValueError:
        return False
    return True


async def command(observed: ObservedNode, text: str) -> dict[str, Any]:
    job_id = await observed.add("command", {"command": text}, max_retries=0)
    return await observed.finished(job_id)


@pytest.mark.real
async def test_commands_get_the_limits_and_default_signal_handling(
    observed: ObservedNode, start_worker: StartWorker
) -> None:
    await start_worker(limits=LIMITS, built_in=["command"])
    told = await command(observed, "ulimit -n; ulimit -t; yes | head -n 1")
    assert told["output"]["stdout"].split() == ["64", "1", "y"]
    assert (await command(observed, "while :; do :; done"))["error_type"] == "CommandFailed"


@pytest.mark.real
@pytest.mark.skipif(not _has_sandbox(), reason="needs Landlock")
async def test_a_sandbox_writes_temporary_files_only(
    observed: ObservedNode,
    start_worker: StartWorker,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    temporary = tmp_path / "temporary"
    temporary.mkdir()
    monkeypatch.setenv("TMPDIR", str(temporary))
    await start_worker(sandbox=True, built_in=["command"])
    assert (await command(observed, "f=$(mktemp) && rm $f"))["status"] == "completed"
    moved = "cd $TMPDIR && mkdir a b && touch a/y && ln a/y b/y && rm -r a b"  # as os.rename moves
    assert (await command(observed, moved))["status"] == "completed"
    assert (await command(observed, f"touch {HERE}/file"))["status"] == "failed"
    assert not (HERE / "file").exists()


@pytest.mark.real
async def test_process_tasks_get_the_limits(
    observed: ObservedNode,
    start_worker: StartWorker,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    (tmp_path / "limited_tasks.py").write_text(MODULE)
    monkeypatch.syspath_prepend(tmp_path)
    import limited_tasks  # type: ignore[import-not-found]

    ids = [
        await observed.add(*job, max_retries=0)
        for job in (("asks", 1), ("asks", 4_000), ("computes",))
    ]
    await start_worker(limited_tasks.app, limits=LIMITS, slots=1)
    fits, too_large, too_long = [await observed.finished(job_id) for job_id in ids]
    assert fits["output"] == [64, 1_000_000]
    assert too_large["error_type"] == "MemoryError"
    assert "more CPU time than its limit allows" in too_long["error_message"]
    del sys.modules["limited_tasks"]


@pytest.mark.real
async def test_a_job_is_not_charged_for_the_earlier_cpu_time_of_its_process(
    observed: ObservedNode,
    start_worker: StartWorker,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The kernel's limit is in whole seconds, and one of the jobs crosses a whole second."""
    (tmp_path / "busy_tasks.py").write_text(MODULE)
    monkeypatch.syspath_prepend(tmp_path)
    import busy_tasks  # type: ignore[import-not-found]

    ids = [await observed.add("uses", 0.6, max_retries=0) for _ in range(2)]
    await start_worker(busy_tasks.app, limits=LIMITS, slots=1)
    jobs = [await observed.finished(job_id) for job_id in ids]
    assert [job["status"] for job in jobs] == ["completed", "completed"]
    del sys.modules["busy_tasks"]


@pytest.mark.real
@pytest.mark.skipif(not _has_sandbox(), reason="needs Landlock")
async def test_functions_with_a_process_are_in_the_sandbox_too(
    observed: ObservedNode,
    start_worker: StartWorker,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    (tmp_path / "held_tasks.py").write_text(MODULE)
    (tmp_path / "temporary").mkdir()
    monkeypatch.setenv("TMPDIR", str(tmp_path / "temporary"))
    monkeypatch.syspath_prepend(tmp_path)
    import held_tasks  # type: ignore[import-not-found]

    job_id = await observed.add("escapes", str(HERE), max_retries=0)
    await start_worker(held_tasks.app, sandbox=True, slots=1)
    assert (await observed.finished(job_id))["output"] == ["Permission denied"]
    del sys.modules["held_tasks"]


@pytest.mark.real
@pytest.mark.skipif(sys.platform != "linux", reason="no other system has such a killer")
async def test_the_oom_killer_prefers_a_job_to_its_worker(
    observed: ObservedNode, start_worker: StartWorker
) -> None:
    own = int(Path("/proc/self/oom_score_adj").read_text())
    await start_worker(built_in=["command"])
    until_told = f"until [ $(cat /proc/self/oom_score_adj) -gt {own} ]; do sleep 0.01; done"
    job = await command(observed, until_told)
    assert job["status"] == "completed"


async def test_commands_can_be_bound_to_queues(
    observed: ObservedNode, start_worker: StartWorker
) -> None:
    worker = await start_worker(
        name="w", built_in_queues={"command": ["ops"]}, labels={"zone": "eu"}, resources={"cpu": 2}
    )
    await observed.until(lambda: len(observed.workers) == 2)
    offers = {link.offer["name"]: link.offer for link in observed.streams}
    assert (offers["w"]["queues"], offers["w"]["tasks"]) == (["default"], ["simulate"])
    assert (offers["w-command"]["queues"], offers["w-command"]["tasks"]) == (["ops"], ["command"])
    labels = {"zone": "eu", "quorate.python": platform.python_version()}
    assert offers["w-command"]["labels"] == labels  # The resources are not offered twice.
    assert len(offers["w"]["labels"]) == len(labels) + 1
    worker.stop()
    await observed.until(lambda: not observed.workers)  # both said goodbye


async def test_built_in_tasks_can_be_switched_off(
    observed: ObservedNode, start_worker: StartWorker
) -> None:
    await start_worker(without=["command"], built_in=["command", "http"])
    (link,) = observed.streams
    assert link.offer["tasks"] == ["http", "simulate"]


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"without": ["shell"]}, "no built-in task is named shell; the valid names are command, "),
        ({"limits": JobLimits(open_files=-3)}, "must be 0 (none) or more"),
        (
            {"built_in_queues": {"shell": ["ops"]}},
            "no built-in task is named shell; the valid names are command, ",
        ),
        ({"built_in_queues": {"http": "ops"}}, "a list of at least one queue name"),
        ({"built_in_queues": {"http": ["ops"]}, "without": ["http"]}, "is switched off"),
        ({"process_jobs_max": -1}, "must be 0 (never) or more"),
        ({"process_memory_max": -1}, "must be 0 (never) or more"),
        ({"built_in_queues": {"http": []}}, "a list of at least one queue name"),
        ({"slots": 0}, "at least one slot"),
        ({"slots": 1, "processes": 0}, "processes must be at least 1"),
        ({"protocol": "grpc"}, "use stream or poll"),
        ({"resources": {"gpu": -1}}, "an amount from 0"),
        ({"resources": {"gpu": 2_000_001}}, "an amount from 0"),
        ({"resources": {"": 1}}, "a resource needs a name"),
        pytest.param(
            {"limits": JobLimits(memory_bytes=1)},
            "limits for jobs do not work on this system",
            marks=pytest.mark.real,
        ),
    ],
)
def test_invalid_worker_options_are_refused_at_construction(
    options: dict[str, Any], said: str
) -> None:
    with pytest.raises(ValueError, match=re.escape(said)):
        Worker(**options)


def test_a_worker_offers_its_resources_and_as_many_slots_as_processes() -> None:
    worker = Worker(processes=3, resources={"gpu": 0, "cpu": 0.125, "memory": 2_000_000})
    assert (worker.slots, Worker(processes=3, slots=5).slots, Worker().slots) == (3, 5, 16)
    assert worker.labels == {
        "resource.gpu": "0",
        "resource.cpu": "0.125",
        "resource.memory": "2000000",
    }


async def test_a_worker_ends_with_the_error_of_its_companion(observed: ObservedNode) -> None:
    async def fail() -> None:
        await worker.registered.wait()
        raise WorkerRefused("the companion is refused")

    worker = Worker(nodes=observed.urls, built_in_queues={"simulate": ["ops"]})
    with patch.object(worker.beside[0], "run", fail), pytest.raises(WorkerRefused):
        async with asyncio.timeout(30):
            await worker.run()
    assert observed.workers == []


@pytest.mark.parametrize("protocol", ["stream", "poll"])
async def test_a_companion_has_the_settings_of_its_worker_and_is_drained_with_it(
    observed: ObservedNode, app: Scheduler, start_worker: StartWorker, protocol: str
) -> None:
    worker = await start_worker(
        built_in=["http"],
        built_in_queues={"simulate": ["ops"]},
        slots=3,
        grace=0.1,
        protocol=protocol,
    )
    job_id = await observed.add("simulate", {"execution_time_ms": 5_000}, queue="ops")
    await observed.until(lambda: observed.status(job_id) == "running")
    views = await app.client.workers.list()
    assert [(view.slots, view.protocol) for view in views] == [(3, protocol)] * 2
    await app.client.workers.drain(worker.worker_id)
    async with asyncio.timeout(30):
        await worker.task
    assert (observed.status(job_id), observed.workers) == ("completed", [])


async def test_a_companion_connects_only_where_its_worker_may(
    observed: ObservedNode, start_worker: StartWorker
) -> None:
    await start_worker(built_in_queues={"http": ["ops"]}, http_to="public")
    job_id = await observed.add("http", {"url": f"{observed.urls[0]}/v1/stats"}, queue="ops")
    assert (await observed.finished(job_id))["error_type"] == "HttpRefused"
