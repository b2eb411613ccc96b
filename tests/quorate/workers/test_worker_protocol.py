"""Tests docs/use/protocol.md against the Python worker on both links, and the npm package."""

import asyncio
import os
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from observed_nodes import ObservedNode

from quorate import Context, RetryLater, Scheduler, Worker

pytestmark = pytest.mark.usefixtures("no_pauses")

PROGRAM = Path(__file__).parents[3] / "typescript/test/cluster/protocol-worker.ts"
JAVASCRIPT = pytest.param("javascript", marks=pytest.mark.real)


class Subject:
    """The worker under test. Its tasks write `notes`, and those that wait end after `open`."""

    def __init__(self, kind: str, node: ObservedNode, folder: Path) -> None:
        self.kind, self.node, self.folder = kind, node, folder
        self.stop: Callable[[], None]
        self.kill: Callable[[], None]
        self.exit: asyncio.Task[Any]  # Its result is false after a graceful shutdown.
        (folder / "notes").touch()

    @property
    def notes(self) -> list[str]:
        return (self.folder / "notes").read_text().split()

    def completion_path(self, job_id: int) -> str:
        """Returns the path to which the worker first sends a result."""
        is_batched = self.kind == "javascript"
        return "/v1/workers/w1/complete" if is_batched else f"/v1/jobs/{job_id}/complete"

    def open(self) -> None:
        (self.folder / "open").touch()

    async def start(self, grace: float = 60, key: str = "") -> None:
        if self.kind == "javascript":
            variables = {**os.environ, "QUORATE_KEY": key}
            process = await asyncio.create_subprocess_exec(
                "node", PROGRAM, self.folder, str(grace), *self.node.urls, env=variables
            )
            self.stop, self.kill = process.terminate, process.kill
            self.exit = asyncio.create_task(process.wait())
        else:
            worker = Worker(self._application(), protocol=self.kind, grace=grace, key=key or None)
            self.stop, self.kill = worker.stop, worker.abort
            self.exit = asyncio.create_task(worker.run())
        await self.node.until(lambda: self.node.workers)

    def _note(self, text: str) -> None:
        with (self.folder / "notes").open("a") as file:
            file.write(f"{text} ")

    async def _hold(self, *ignored: type[BaseException]) -> None:
        self._note("start")
        try:
            while not (self.folder / "open").exists():
                with suppress(*ignored):
                    await asyncio.sleep(0.01)
        finally:
            self._note("end")

    def _application(self) -> Scheduler:
        app = Scheduler(self.node.urls, name="shop")

        @app.task(name="echo")
        async def echo(value: Any) -> Any:
            return value

        @app.task(name="shout")
        async def shout(text: str) -> str:
            return text.upper()

        @app.task(name="raises")
        async def raises() -> None:
            raise TypeError("bad \ud83d")

        @app.task(name="returns")
        async def returns(kind: str) -> Any:
            self._note("start")
            return {"surrogate": "\ud83d", "unencodable": object(), "large": "x" * 70_000}[kind]

        @app.task(name="holds")
        async def holds(ctx: Context) -> None:
            ctx.progress(0.5, "half")
            await self._hold()

        @app.task(name="divides")
        async def divides(ctx: Context) -> int:
            ctx.progress(float("nan"))
            return 1

        @app.task(name="resumes")
        async def resumes(ctx: Context) -> Any:
            if ctx.attempt == 1:
                ctx.checkpoint("saved")
                raise ValueError
            return ctx.last_checkpoint

        @app.task(name="steps")
        async def steps(ctx: Context) -> None:
            await ctx.run("one", lambda: self._note("one"))
            if ctx.attempt == 1:
                raise RetryLater(0.01)

        @app.task(name="ignores")
        async def ignores() -> None:
            await self._hold(asyncio.CancelledError)

        return app

    async def holding(self, name: str = "holds", **fields: Any) -> int:
        """Submits a job that waits, and returns its id once it has started."""
        job_id = await self.node.add(name, **{"max_retries": 0, **fields})
        await self.node.until(lambda: self.notes)
        return job_id


@pytest.fixture(params=["stream", "poll", JAVASCRIPT])
async def worker(
    request: pytest.FixtureRequest, observed: ObservedNode, tmp_path: Path
) -> AsyncIterator[Subject]:
    if request.param == "javascript" and shutil.which("node") is None:
        pytest.skip("needs Node")
    observed.set_worker_ttl(1.0)
    yield (subject := Subject(request.param, observed, tmp_path))
    subject.open()
    with suppress(ProcessLookupError):
        subject.kill()
    await asyncio.gather(subject.exit, return_exceptions=True)


async def test_values_and_errors_arrive(worker: Subject, observed: ObservedNode) -> None:
    await worker.start()
    for value in ("Hi 😀", 0, False, [1.5, None, {"a": ""}], "secret://text", [{"$stored": 1}]):
        assert (await observed.finished(await observed.add("echo", value)))["output"] == value
    job = await observed.finished(await observed.add("raises", max_retries=1))
    assert (job["status"], job["failures"], job["error_type"]) == ("failed", 2, "TypeError")


@pytest.mark.counts_work
async def test_a_bad_output_ends_its_job_at_once(worker: Subject, observed: ObservedNode) -> None:
    await worker.start()
    for kind in ("surrogate", "unencodable", "large"):
        job = await observed.finished(await observed.add("returns", kind, max_retries=3))
        is_escaped = kind == "surrogate" and worker.kind != "javascript"  # by Python's codec
        assert (job["status"], job["attempt"]) == ("completed" if is_escaped else "failed", 1), kind
    assert worker.notes == ["start"] * 3


async def test_a_timeout_stops_the_task(worker: Subject, observed: ObservedNode) -> None:
    await worker.start()
    job = await observed.finished(await worker.holding(timeout_seconds=0.2))
    assert (job["error_type"], worker.notes) == ("timeout", ["start", "end"])


@pytest.mark.counts_work
@pytest.mark.real
async def test_a_task_that_ignores_its_timeout_delays_its_retry(
    worker: Subject, observed: ObservedNode
) -> None:
    await worker.start()
    job_id = await worker.holding("ignores", timeout_seconds=0.2)
    await observed.until(lambda: observed.leader.registry.overrunning_jobs(1) == [job_id])
    assert observed.status(job_id) == "running"
    worker.open()
    assert (await observed.finished(job_id))["error_type"] == "timeout"


async def test_progress_arrives_and_a_cancellation_stops_the_task(
    worker: Subject, observed: ObservedNode
) -> None:
    await worker.start()
    job_id = await worker.holding()
    await observed.until(lambda: "half" in str(observed.job(job_id)["progress"]))
    assert (await observed.api("POST", f"/v1/jobs/{job_id}/cancel", {})).status == 200
    await observed.until(lambda: not observed.leader.registry.held_attempts(1))
    assert (observed.status(job_id), worker.notes) == ("cancelled", ["start", "end"])


@pytest.mark.counts_work
async def test_a_report_is_repeated_until_it_is_answered(
    worker: Subject, observed: ObservedNode
) -> None:
    await worker.start()
    job_id = await worker.holding()
    if worker.kind == "stream":
        (stream,) = observed.streams
        stream.is_losing_results = True
        worker.open()
        await observed.until(lambda: stream.results)
        stream.connection.close_moved(None)
    else:
        path = worker.completion_path(job_id)

        async def time_out_once(request: web.Request) -> web.Response:
            del observed.scripted[path]
            return web.Response(status=504, text="<h1>Gateway Timeout</h1>")

        observed.scripted[path] = time_out_once
        worker.open()
    job = await observed.finished(job_id)
    assert (job["status"], job["attempt"]) == ("completed", 1)


@pytest.mark.counts_work
async def test_a_removed_worker_drops_its_job_and_registers_again(
    worker: Subject, observed: ObservedNode
) -> None:
    await worker.start()
    job_id = await worker.holding(max_retries=1)
    await observed.api("DELETE", "/v1/workers/w1")
    await observed.until(lambda: sorted(worker.notes) == ["end", "start", "start"])
    worker.open()
    assert (await observed.finished(job_id))["worker_id"] == "w2"


@pytest.mark.counts_work
@pytest.mark.parametrize("cause", ["signal", "drain"])
async def test_a_stopping_worker_finishes_its_job_and_deregisters(
    worker: Subject, observed: ObservedNode, cause: str
) -> None:
    await worker.start()
    job_id = await worker.holding()
    if cause == "signal":
        worker.stop()
    else:
        assert await observed.leader.registry.drain(1)
    worker.open()
    assert not await worker.exit
    assert (observed.status(job_id), observed.workers) == ("completed", [])
    assert worker.notes == ["start", "end"]


@pytest.mark.counts_work
@pytest.mark.parametrize(("max_retries", "result"), [(1, ("pending", 0)), (0, ("failed", 1))])
async def test_a_job_is_handed_back_after_the_grace_period_unless_it_has_no_retries(
    worker: Subject, observed: ObservedNode, max_retries: int, result: tuple[str, int]
) -> None:
    await worker.start(grace=0)
    job_id = await worker.holding(max_retries=max_retries)
    worker.stop()
    assert not await worker.exit
    job = observed.job(job_id)
    assert (job["status"], job["failures"], worker.notes) == (*result, ["start", "end"])


async def test_the_worker_presents_its_key(worker: Subject, observed: ObservedNode) -> None:
    api = observed.api
    first = (await api("POST", "/v1/access/init", {})).json["key"]
    admin = {"Authorization": f"Bearer {first}"}
    made = await api("POST", "/v1/keys", {"name": "w", "role": "worker"}, **admin)
    await worker.start(key=made.json["key"])
    job = (await api("POST", "/v1/jobs", {"name": "shout", "payload": "a"}, **admin)).json
    assert (await api.get(f"/v1/jobs/{job['id']}?wait=30", **admin))["output"] == "A"


def answer_as_proxy(node: ObservedNode, path: str) -> list[web.Response]:
    """Gives the next requests to `path` the responses of a proxy. Returns those that are left."""
    responses = [web.Response(status=code, text="proxy") for code in (404, 429, 403, 408, 413, 200)]
    responses.append(web.json_response({"code": "conflict"}, status=409))

    async def answer(request: web.Request) -> web.Response:
        if len(responses) == 1:
            del node.scripted[path]
        return responses.pop(0)

    node.scripted[path] = answer
    return responses


@pytest.mark.counts_work
@pytest.mark.parametrize("worker", ["poll", JAVASCRIPT], indirect=True)
async def test_a_proxy_settles_nothing(worker: Subject, observed: ObservedNode) -> None:
    await worker.start()
    observed.set_worker_ttl(60.0)
    job_id = await worker.holding()
    heartbeats = answer_as_proxy(observed, "/v1/workers/w1/heartbeat")
    del heartbeats[2:]
    await observed.until(lambda: not heartbeats)
    reports = answer_as_proxy(observed, worker.completion_path(job_id))
    worker.open()
    job = await observed.finished(job_id)
    assert (job["status"], job["attempt"], reports) == ("completed", 1, [])
    assert (worker.notes, len(observed.workers)) == (["start", "end"], 1)


@pytest.mark.parametrize("worker", ["poll", JAVASCRIPT], indirect=True)
async def test_an_output_above_a_proxys_size_limit_fails_its_job(
    worker: Subject, observed: ObservedNode
) -> None:
    job_id = await observed.add("echo", 1, max_retries=3)
    for path in {worker.completion_path(job_id), f"/v1/jobs/{job_id}/complete"}:
        responses = answer_as_proxy(observed, path)
        responses[:] = [web.Response(status=413) for _ in range(9)]
    await worker.start()
    job = await observed.finished(job_id)
    assert (job["error_type"], job["attempt"]) == ("output_too_large", 1)


@pytest.mark.parametrize("worker", ["poll", JAVASCRIPT], indirect=True)
async def test_a_proxy_loses_no_checkpoint(worker: Subject, observed: ObservedNode) -> None:
    job_id = await observed.add("resumes", max_retries=1)
    left = answer_as_proxy(observed, f"/v1/jobs/{job_id}/checkpoint")
    await worker.start()
    assert ((await observed.finished(job_id))["output"], left) == ("saved", [])


@pytest.mark.parametrize("worker", ["poll", JAVASCRIPT], indirect=True)
async def test_a_proxy_loses_no_step(worker: Subject, observed: ObservedNode) -> None:
    job_id = await observed.add("steps", max_retries=1)
    left = [answer_as_proxy(observed, path) for path in ("/v1/steps", f"/v1/jobs/{job_id}/steps")]
    await worker.start()
    job = await observed.finished(job_id)
    assert (job["status"], job["attempt"], worker.notes, left) == (
        "completed",
        2,
        ["one"],
        [[], []],
    )


async def test_bad_progress_does_not_fail_a_job(worker: Subject, observed: ObservedNode) -> None:
    await worker.start()
    assert (await observed.finished(await observed.add("divides", max_retries=0)))["output"] == 1


@pytest.mark.parametrize("worker", [JAVASCRIPT], indirect=True)
async def test_a_map_or_set_fails_the_job(worker: Subject, observed: ObservedNode) -> None:
    await worker.start()
    for kind in ("Map", "Set"):
        job = await observed.finished(await observed.add("collects", kind))
        assert (job["status"], job["error_type"]) == ("failed", "PayloadInvalid")
