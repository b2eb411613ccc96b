"""Tests that run programs on a real Dask cluster on the loopback interface."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

import quorate
from quorate.contrib.engines import base
from quorate.contrib.engines.dask.task_payload import DaskPayload
from quorate.testing import ContextStub

pytest.importorskip("distributed")
pytestmark = [pytest.mark.real, pytest.mark.needs_program("dask")]

HEAD = "import time, quorate; job = quorate.attach()\n"


@pytest.fixture
async def cluster(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> AsyncIterator[Any]:
    from distributed import LocalCluster

    from quorate.contrib.engines.dask.engine import DaskCluster

    monkeypatch.setenv("PYTHONPATH", str(Path(quorate.__file__).parents[1]))
    monkeypatch.setattr("quorate.contrib.engines.program_output_parser.INTERVAL_SECONDS", 1e-6)
    monkeypatch.setattr("quorate.contrib.engines.program_output_parser.FIRST_SECONDS", 0)
    async with LocalCluster(
        n_workers=1,
        threads_per_worker=2,
        processes=False,
        host="127.0.0.1",
        protocol="tcp",
        dashboard_address="127.0.0.1:0",
        asynchronous=True,
        local_directory=str(tmp_path),
    ) as local:
        ours = DaskCluster(local.scheduler_address)
        yield ours
        await base.wait_removed()
        await ours.close()


def attempt(cluster: Any, stub: ContextStub, code: str, given: Any = None) -> asyncio.Task[Any]:
    from quorate.contrib.engines.dask.engine import DaskEngine

    asked = msgspec.convert({"command": ["python", "-c", code]}, DaskPayload)
    return asyncio.create_task(base.run_on_engine(stub, DaskEngine(cluster, asked), given))


async def shown(stub: ContextStub, count: int) -> list[str]:
    while len(lines := "\n".join(stub.lines).splitlines()) < count:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    return lines


@pytest.mark.counts_work
async def test_later_attempts_keep_following_the_same_program(cluster: Any, tmp_path: Path) -> None:
    path, stub, told = tmp_path / "go", ContextStub(), list[str]()
    code = HEAD + (
        "import os\n"
        "for n in range(6):\n"
        "    print('line', n)\n"
        f"    while not os.path.exists({str(path)!r} + str(n)): time.sleep(0.01)\n"
        "job.result(job.payload * 2)"
    )
    for number in range(3):
        task = attempt(cluster, stub, code, 21)
        told += await shown(stub, 1 if number == 0 else 2)
        task.cancel()
        await asyncio.wait((task,))
        stub = ContextStub(attempt=number + 2, after=stub)
        (tmp_path / f"go{2 * number}").touch()
        (tmp_path / f"go{2 * number + 1}").touch()
    assert await attempt(cluster, stub, code, 21) == 42
    told += "\n".join(stub.lines).splitlines()
    assert told == [f"line {n}" for n in range(6)]


async def test_a_slow_program_is_not_mistaken_for_an_unavailable_engine(
    cluster: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(base, "UNAVAILABLE_SECONDS", -1)
    stub, path = ContextStub(), tmp_path / "go"
    code = HEAD + (
        "import os; print('ready')\n"
        f"while not os.path.exists({str(path)!r}): time.sleep(0.01)\n"
        "job.result(42)"
    )
    task = attempt(cluster, stub, code)
    task.add_done_callback(lambda _: stub.log("it has ended"))
    assert await shown(stub, 1) == ["ready"]
    path.touch()
    assert await task == 42


async def test_a_cancellation_that_comes_with_an_answer_is_not_lost(cluster: Any) -> None:
    answer = asyncio.get_running_loop().create_future()
    task = asyncio.create_task(cluster.asked(answer))
    await asyncio.sleep(0)
    answer.set_result(None)
    task.cancel()
    await asyncio.wait((task,))
    assert task.cancelled()


async def test_a_cancelled_job_ends_its_program(cluster: Any, tmp_path: Path) -> None:
    stub, path = ContextStub(), tmp_path / "ended"
    code = (
        "import signal, sys, time\n"
        f"signal.signal(15, lambda *_: (open({str(path)!r}, 'w').close(), sys.exit(1)))\n"
        "print('ready'); time.sleep(60)"
    )
    task = attempt(cluster, stub, code)
    await shown(stub, 1)
    stub.request_stop("cancelled")
    task.cancel()
    await asyncio.wait((task,))
    assert path.exists()
    client = await cluster.client()
    assert not await client.list_datasets()
    assert not [topic for topic in await client.get_events() if topic.startswith("quorate")]


async def test_a_failure_reports_the_exit_code_and_output(cluster: Any) -> None:
    with pytest.raises(base.WorkFailed, match="exit code 3: why"):
        await attempt(cluster, ContextStub(), "print('why'); exit(3)")


def waiting_for(path: Path, then: str) -> str:
    wait = f"while not os.path.exists({str(path)!r}): time.sleep(0.01)\n"
    return f"{HEAD}import os; print('ready')\n{wait}{then}"


@pytest.mark.counts_work
async def test_a_broken_connection_does_not_fail_the_job(
    cluster: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(base, "PAUSE_SECONDS", 0.01)
    stub, path = ContextStub(), tmp_path / "go"
    task = attempt(cluster, stub, waiting_for(path, "job.result(job.payload)"), "pa$$word $HOME")
    await shown(stub, 1)
    client = await cluster.client()
    (future,) = client.futures.values()
    client.scheduler_comm.comm.abort()
    await future.wait()  # The client has noticed it.
    path.touch()
    assert await task == "pa$$word $HOME"
    assert stub.lines == ["ready"]


async def test_a_result_that_the_scheduler_has_discarded_fails_the_job(
    cluster: Any, tmp_path: Path
) -> None:
    stub, path = ContextStub(), tmp_path / "go"
    task = attempt(cluster, stub, waiting_for(path, "job.result(7)"))
    await shown(stub, 1)
    task.cancel()
    await asyncio.wait((task,))
    path.touch()
    client = await cluster.client()
    (name,) = await client.list_datasets()
    await (await cluster.found(name))

    def keep_the_last_line(dask_scheduler: Any) -> None:
        events = dask_scheduler._broker._topics[name].events
        at, (run, first, lines) = events[-1]
        events.clear()
        events.append((at, (run, first + len(lines) - 1, lines[-1:])))

    await client.run_on_scheduler(keep_the_last_line)
    with pytest.raises(base.WorkFailed, match="its result is missing"):
        await attempt(cluster, ContextStub(attempt=2, after=stub), "")


def test_a_second_run_of_a_task_is_announced() -> None:
    from quorate.contrib.engines.dask.engine import _Log

    events = [(0, ("a", 0, ["one", "two"])), (1, ("b", 0, ["one"]))]
    lines = [(line.place, line.is_restart) for line in _Log("a:1").read(events)]
    assert lines == [("a:2", False), ("b:0", True), ("b:1", False)]
