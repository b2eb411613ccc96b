"""Tests that work delegated to an engine starts once, and that later attempts reattach to it."""

import asyncio
import json
import os
import socket
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
from engine_in_memory import EngineInMemory

import quorate
from quorate import Context, JobFailed, Scheduler, Secret, Worker
from quorate.attached import Attached
from quorate.contrib.engines import base
from quorate.contrib.engines.base import run_on_engine
from quorate.errors import NonRetryable, RetryLater
from quorate.executors.process_messages import PublicIdRead
from quorate.executors.remote_task_entry_point import InProcessWorker
from quorate.testing import ContextStub, local_node

PROGRAM = Path(quorate.__file__).with_name("attached.py")


@pytest.fixture(autouse=True)
def at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.contrib.engines.program_output_parser.INTERVAL_SECONDS", 1e-6)
    monkeypatch.setattr("quorate.contrib.engines.program_output_parser.FIRST_SECONDS", 0)
    monkeypatch.setattr(base, "PAUSE_SECONDS", 0)


def said_by(code: str, environment: Mapping[str, str]) -> tuple[list[str], int]:
    """Runs a program without installed packages. Returns its output lines and exit code."""
    ended = subprocess.run(
        [sys.executable, "-I", "-S", "-c", f"import sys; sys.path.append('.')\n{code}"],
        env={**environment, "PATH": os.environ["PATH"]},
        cwd=PROGRAM.parent,
        capture_output=True,
        text=True,
        check=False,
    )
    return ended.stdout.splitlines(), ended.returncode


async def attempt(engine: EngineInMemory, stub: Context, payload: Any = None) -> asyncio.Task[Any]:
    """Starts an attempt, and returns its task once it has reached the engine or has ended."""
    engine.has_started.clear()
    task = asyncio.create_task(run_on_engine(stub, engine, payload))
    waiting = asyncio.create_task(engine.has_started.wait())
    await asyncio.wait((task, waiting), return_when=asyncio.FIRST_COMPLETED)
    waiting.cancel()
    return task


async def shown(stub: ContextStub, count: int) -> list[str]:
    """Waits until the job's log has `count` lines, and returns them."""
    while len(lines := "\n".join(stub.lines).splitlines()) < count:  # noqa: ASYNC110
        await asyncio.sleep(0)
    return lines


async def removed(engine: EngineInMemory) -> None:
    """Waits until the work is removed, which the job does not wait for."""
    while engine.works:  # noqa: ASYNC110
        await asyncio.sleep(0)


@pytest.mark.real
async def test_a_program_reports_its_progress_log_and_result_to_its_job() -> None:
    engine, stub = EngineInMemory(), ContextStub("17")
    task = await attempt(engine, stub, {"text": "ä" * 100_000})
    lines, code = said_by(
        "import attached\n"
        "job = attached.attach()\n"
        "print('half a line', end='')\n"
        "job.progress(0.5, 'half')\n"
        "job.checkpoint({'page': 3})\n"
        "job.log('read', len(job.payload['text']), job.id, job.queue)\n"
        "job.result(job.payload['text'])",
        engine.work.environment,
    )
    engine.work.write(*lines)
    engine.work.end(code)
    assert await task == "ä" * 100_000
    assert stub.lines == ["half a line\nread 100000 17 default"]
    assert stub.reports == [(0.5, "half")]
    await removed(engine)


async def test_a_function_on_an_engine_reports_a_read_of_its_public_id() -> None:
    engine, stub = EngineInMemory(), ContextStub()
    task = await attempt(engine, stub)
    mark = engine.work.environment["QUORATE_MARK"]

    class Program(Attached):
        def say(self, what: str, value: Any) -> None:
            engine.work.write(f"{mark}a-1.{json.dumps({what: value})}")

    assert not stub._has_read_public_id
    with socket.socket() as unused:
        InProcessWorker(unused, Program())._handle(PublicIdRead())
    engine.work.end(0)
    await task
    assert stub._has_read_public_id


async def test_malformed_messages_from_a_program_are_logged_and_ignored() -> None:
    engine, stub = EngineInMemory(), ContextStub()
    task = await attempt(engine, stub)
    mark = engine.work.environment["QUORATE_MARK"]
    wrong = ['{"progress":7}', '{"progress":["half",null]}', '{"used":["a",-1]}', '{"result":NaN}',
             '{"failure":["","",[]]}', "[1]", "{", "[" * 100_000]  # fmt: skip
    engine.work.write(*[f"{mark}a-{n}.{text}" for n, text in enumerate(wrong)])
    engine.work.write(f'{mark}a-99.{{"result":"\\ud800"}}')  # a lone surrogate, as in file names
    engine.work.end(0)
    assert await task == "\ud800"
    lines = "\n".join(stub.lines).splitlines()
    assert len(lines) == len(wrong)
    assert "not understood: Expected `float | null`, got `str`" in lines[1]


@pytest.mark.real
async def test_a_program_that_is_run_by_hand_prints_no_protocol_lines() -> None:
    code = "import attached\njob = attached.attach(payload=7)\njob.progress(1)\njob.result(2)\n"
    assert said_by(code + "print(job.payload, job.is_attached)", {}) == (["7 False"], 0)
    assert said_by(code + "job.fail('no')", {})[1] == 1


async def test_the_attempt_after_a_lost_worker_continues_the_same_work() -> None:
    engine, stub, told = EngineInMemory(), ContextStub(), list[str]()
    for number in range(1, 6):
        task = await attempt(engine, stub)
        work = engine.work
        mark = work.environment["QUORATE_MARK"]
        if number == 2:
            work.write(f'{mark}a-1.{{"result":[1,2]}}')
        work.write(*[f"{number}: {'x' * 500} {n}" for n in range(30)])
        told += await shown(stub, 30)
        task.cancel()  # the worker has died: nobody has asked the job to stop
        await asyncio.wait((task,))
        stub = ContextStub(attempt=number + 1, after=stub)
    task = await attempt(engine, stub)
    engine.work.end(0)
    assert await task == [1, 2]
    assert told == [line for line in work.lines if not line.startswith(mark)]
    assert len(engine.started) == 1


@pytest.mark.real
async def test_a_checkpoint_that_would_change_fails_the_job_for_good() -> None:
    engine = EngineInMemory()
    task = await attempt(engine, ContextStub())
    program = "import attached\nattached.attach().checkpoint({7: True})"
    lines, code = said_by(program, engine.work.environment)
    engine.work.write(*lines)
    engine.work.end(code)
    with pytest.raises(NonRetryable, match="use lists, and str keys"):
        await task


@pytest.mark.real
async def test_a_retry_begins_anew_with_the_checkpoint_of_the_program() -> None:
    engine, stub = EngineInMemory(), ContextStub()
    task = await attempt(engine, stub)
    lines, code = said_by(
        "import attached\n"
        "with attached.attach() as job:\n"
        "    job.checkpoint([job.last_checkpoint])\n"
        "    raise ValueError('no such page')",
        engine.work.environment,
    )
    engine.work.write(*lines)
    engine.work.end(code)
    with pytest.raises(base.WorkFailed, match="no such page") as failed:
        await task
    assert type(failed.value).__name__ == "ValueError"

    await removed(engine)

    # The worker died before it reported the failure, so the next attempt reports it.
    untold = ContextStub(attempt=2, after=stub)
    with pytest.raises(base.WorkFailed, match="no such page"):
        await run_on_engine(untold, engine, None)

    later = ContextStub(attempt=3, failures=1, after=stub)
    task = await attempt(engine, later)
    lines, code = said_by(
        "import attached\njob = attached.attach()\nassert job.last_checkpoint == [None]\n"
        "job.fail('never', retry=False)",
        engine.work.environment,
    )
    engine.work.write(*lines)
    engine.work.end(code)
    with pytest.raises(NonRetryable, match="never"):
        await task
    assert len({*engine.started}) == 2


async def test_a_timeout_stops_the_work_but_a_worker_shutdown_does_not() -> None:
    engine, stub = EngineInMemory(), ContextStub()
    task = await attempt(engine, stub)
    stub.cancel("shutdown")
    task.cancel()
    await asyncio.wait((task,))
    assert engine.works
    stub = ContextStub(attempt=2, after=stub)
    task = await attempt(engine, stub)
    stub.cancel("timeout")
    task.cancel()
    await asyncio.wait((task,))
    assert engine.stopped == engine.started
    assert not engine.works


async def test_work_that_is_still_starting_is_stopped_with_its_job() -> None:
    engine, stub, may_start = EngineInMemory(), ContextStub(), asyncio.Event()
    start = engine.start

    async def start_late(name: str, environment: Mapping[str, str]) -> bool:
        engine.has_started.set()
        await may_start.wait()
        return await start(name, environment)

    engine.start = start_late  # type: ignore[method-assign]
    task = await attempt(engine, stub)
    stub.cancel()
    task.cancel()
    may_start.set()
    await asyncio.wait((task,))
    assert engine.stopped == engine.started != []
    assert not engine.works


async def test_a_temporarily_unavailable_engine_is_tolerated() -> None:
    engine, stub = EngineInMemory(), ContextStub()
    engine.failing = 3
    task = await attempt(engine, stub)
    engine.failing = 3
    engine.work.write("one", "two")
    engine.work.end(1, "it needed more memory than 1 GB")
    with pytest.raises(base.WorkFailed, match="it needed more memory than 1 GB: two"):
        await task
    assert stub.lines == ["one\ntwo"]


async def test_work_at_another_host_is_waited_for_and_then_given_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stub = ContextStub()
    task = await attempt(EngineInMemory("a"), stub)
    task.cancel()
    await asyncio.wait((task,))
    stub = ContextStub(attempt=2, after=stub)
    with pytest.raises(RetryLater, match="runs on a, but this worker uses b"):
        await run_on_engine(stub, EngineInMemory("b"), None)
    monkeypatch.setattr(base, "ELSEWHERE_SECONDS", 0)
    stub = ContextStub(attempt=3, after=stub)
    with pytest.raises(base.WorkFailed, match="no worker for that engine took it over"):
        await run_on_engine(stub, EngineInMemory("b"), None)


async def test_lines_are_shown_again_only_where_a_leader_died_with_their_worker() -> None:
    engine, stubs = EngineInMemory(), [ContextStub()]
    for line in ("one", "two", "three", "four", "five"):
        task = await attempt(engine, stubs[-1])
        engine.work.write(line)
        while not stubs[-1].lines or not stubs[-1].lines[-1].endswith(line):  # noqa: ASYNC110
            await asyncio.sleep(0)
        stubs.append(ContextStub(attempt=len(stubs) + 1, after=stubs[-1]))
        task.cancel()
        await asyncio.wait((task,))
        store = stubs[0].recorder.store
        assert store is not None
        store.logged = [number for number in store.logged if number not in (2, 3)]
    shown = ["\n".join(stub.lines) for stub in stubs]
    assert shown == ["one", "two", "two\nthree", "two\nthree\nfour", "five", ""]
    assert [stub.log_text() or "" for stub in stubs] == shown


async def test_a_secret_that_a_program_returns_is_not_kept(tmp_path: Path) -> None:
    async with local_node(tmp_path / "data", encryption_key="ab" * 32) as url:
        app, engine = Scheduler(url, name="shop"), EngineInMemory()

        @app.task(max_retries=0)
        async def elsewhere(ctx: Context, token: str) -> Any:
            task = await attempt(engine, ctx)
            mark = engine.work.environment["QUORATE_MARK"]
            engine.work.write(f'{mark}a-1.{{"result":["{token}"]}}')
            engine.work.end(0)
            return await task

        await app.client.secrets.set("token", "what-nobody-may-read", tasks=["*"])
        async with Worker(app):
            job = await elsewhere.submit(Secret("token"))
            with pytest.raises(JobFailed, match="the result contains a secret"):
                await job.result(60)
            steps = await app.client.transport.json("GET", f"/v1/jobs/{job.id}/steps")
        assert [each["result"].get("output") for each in steps["items"]] == [None, None]
        await app.close()


async def test_a_large_result_is_stored_before_its_end_is_saved(tmp_path: Path) -> None:
    async with local_node() as url:
        app, engine = Scheduler(url, name="shop"), EngineInMemory()

        @app.task(max_retries=0)
        async def elsewhere(ctx: Context) -> Any:
            task = await attempt(engine, ctx)
            mark = engine.work.environment["QUORATE_MARK"]
            engine.work.write(f'{mark}a-1.{{"result":"{"x" * (5 << 20)}"}}')  # steps hold 4 MiB
            engine.work.end(0)
            return await task

        async with Worker(app, large_outputs=f"file://{tmp_path}"):
            job = await elsewhere.submit()
            output = (await job.wait(60)).output
        assert output["bytes"] == (5 << 20) + 2
        await app.close()


@pytest.mark.real
@pytest.mark.parametrize("lost", [slice(0, 1), slice(1, 2), slice(0, 3), slice(2, None)])
async def test_a_result_that_the_log_has_lost_fails_the_job(lost: slice) -> None:
    engine = EngineInMemory()
    task = await attempt(engine, ContextStub())
    code = "import attached\nattached.attach().result('x' * 10_000)"
    lines, _ = said_by(code, engine.work.environment)
    assert len(lines) == 4  # Three parts and the closing line.
    del lines[lost]
    engine.work.write(*lines)
    engine.work.end(0)
    with pytest.raises(base.WorkFailed, match="its result is missing from its log or is damaged"):
        await task


async def test_a_function_without_a_result_has_not_succeeded() -> None:
    engine = EngineInMemory()
    task = asyncio.create_task(run_on_engine(ContextStub(), engine, None, needs_result=True))
    await engine.has_started.wait()
    engine.work.end(0)
    with pytest.raises(base.WorkFailed, match="its result is missing"):
        await task
