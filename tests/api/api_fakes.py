"""A client and a passive worker for the tests of the API, which run against a `ScriptedNode`."""

import asyncio
import gzip
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from aiohttp.test_utils import TestClient, TestServer

from cluster.actors.dispatch.assignment_wire_format import AssignedJobs
from cluster.actors.workers.connection_types import AttemptError
from cluster.machine.feature_level_support import OLDEST_SERVED_LEVEL
from cluster.machine.stored.workers.rows import WorkerSpec
from quorate.wire.frames.from_node import Assignment
from tests.scripted_node import NOW_MS, ScriptedNode

__all__ = ["NOW_MS", "Answer", "Api", "FakeWorker", "ScriptedNode", "serving", "until"]


async def until(predicate: Callable[[], object]) -> None:
    """Runs the event loop until `predicate` holds. Raises TimeoutError after 60 seconds."""
    async with asyncio.timeout(60):
        while not predicate():  # noqa: ASYNC110  (nobody signals what tests look at)
            await asyncio.sleep(0)


class Answer(NamedTuple):
    """An HTTP response whose body has been read."""

    status: int
    headers: Any
    raw: bytes

    @property
    def json(self) -> Any:
        return msgspec.json.decode(self.raw)

    @property
    def code(self) -> str:
        """Checks that the body is a well-formed problem document, and returns its code."""
        assert self.headers["Content-Type"] == "application/problem+json", self
        problem = self.json
        assert problem["status"] == self.status
        assert problem["type"] == f"urn:quorate:problem:{problem['code']}"
        assert problem["title"] and problem["detail"] and problem["instance"]
        return str(problem["code"])

    @property
    def pointer(self) -> str:
        return str(self.json["errors"][0]["pointer"])


class Api:
    """A client of one node."""

    def __init__(self, node: ScriptedNode, client: TestClient[Any, Any]) -> None:
        self.node = node
        self.client = client
        self.url = str(client.make_url("")).rstrip("/")

    async def __call__(
        self, method: str, path: str, body: Any = None, *, type: str = "", **headers: str
    ) -> Answer:
        """Sends `body` as is if it is bytes, else as JSON. `_` in a header name becomes `-`."""
        sent = {name.replace("_", "-"): value for name, value in headers.items()}
        if body is not None and not isinstance(body, bytes):
            body = msgspec.json.encode(body)
        if type:
            sent["Content-Type"] = type
        elif body is not None:
            sent["Content-Type"] = "application/json"
        url = self.client.make_url(path)  # the test client's own methods keep every response
        async with self.client.session.request(method, url, data=body, headers=sent) as answer:
            return Answer(answer.status, answer.headers, await answer.read())

    async def get(self, path: str, **headers: str) -> Any:
        """The JSON of a GET that must succeed."""
        answer = await self("GET", path, **headers)
        assert answer.status == 200, answer
        return answer.json

    async def submit(self, **fields: Any) -> str:
        """The id of a job that must be accepted."""
        answer = await self("POST", "/v1/jobs", {"name": "t", **fields})
        assert answer.status == 201, answer
        return str(answer.json["job_id"])

    async def worker(self, slots: int = 100, **offer: Any) -> FakeWorker:
        """Registers a passive worker that only collects the jobs that it is sent."""
        worker = FakeWorker()
        spec = WorkerSpec(
            "fake", slots, offer.get("queues", ("default",)), offer.get("tasks", ("t",)),
            offer.get("labels", {}),
        )  # fmt: skip
        worker.id, _ = await self.node.registry.register(spec, 0, [], worker)
        self.node.registry.grant(worker.id, slots)
        return worker

    async def bury(self, **fields: Any) -> str:
        """Submits a job, fails it permanently and returns its id."""
        job_id = int(await self.submit(max_retries=0, **fields))
        worker = await self.worker()
        assert job_id in [job.job_id for job in await worker.take()]
        error = AttemptError(job_id, 1, "ValueError", "no good", log="some log")
        assert await self.node.registry.fail(worker.id, [error]) == []
        await self.node.registry.leave(worker.id)
        return str(job_id)


class FakeWorker:
    """A sink that keeps what it was sent."""

    def __init__(self) -> None:
        self.id = 0
        self.jobs: asyncio.Queue[list[Assignment]] = asyncio.Queue()
        self.cancelled: list[tuple[int, int]] = []

    def send_jobs(self, jobs: AssignedJobs) -> None:
        self.jobs.put_nowait(jobs.rows())

    def send_cancel(self, attempts: list[tuple[int, int]]) -> None:
        self.cancelled += attempts

    def send_woken(self, attempts: list[tuple[int, int]]) -> None:
        """Does nothing, because no durable function waits in these tests."""

    def send_stop(self, attempts: list[tuple[int, int]]) -> None:
        self.cancelled += attempts

    def send_slots(self, slots: int) -> None: ...
    def send_drain(self) -> None: ...

    def note_activity(self) -> None: ...

    def close_moved(self, leader_http: str | None) -> None: ...

    async def take(self) -> list[Assignment]:
        async with asyncio.timeout(60):
            return await self.jobs.get()


@asynccontextmanager
async def serving(folder: Path, **settings: Any) -> AsyncIterator[Api]:
    """Yields a client of a new node that is the leader."""
    node = ScriptedNode(folder, **settings)
    async with TestClient(TestServer(node.app)) as client:
        yield Api(node, client)
    await node.close()


def stored_log(name: str) -> tuple[list[bytes], int, Any]:
    """Returns the entries, the time and the facts that `stored_logs/make.py` has written."""
    data = gzip.decompress((Path(__file__).parent / "stored_logs" / f"{name}.gz").read_bytes())
    return msgspec.msgpack.decode(data, type=tuple[list[bytes], int, Any])


@asynccontextmanager
async def continuing(folder: Path, name: str, **settings: Any) -> AsyncIterator[tuple[Api, Any]]:
    """Yields a client of a leader that has replayed a log of release 0.7.0, and the log's facts.
    `stored_logs/make.py` shows how each log was made."""
    entries, now_ms, facts = stored_log(name)
    settings |= {"feature_level_max": OLDEST_SERVED_LEVEL}
    async with serving(folder, entries=entries, now_ms=now_ms, **settings) as api:
        assert api.node.raft.feature_level == OLDEST_SERVED_LEVEL
        yield api, facts
