"""Tests that `Task.submit_many` builds the same requests as individual submissions."""

import asyncio
import dataclasses
import math
from typing import Any

import msgspec
import pydantic
import pytest

from quorate import Batch, PayloadInvalid, Scheduler, Task
from quorate.application.telemetry_observers import WATCHERS, Watcher
from quorate.clients.job_request_builder import HomogeneousBatch, JobRequest
from quorate.clients.transport import Response


class Photo(msgspec.Struct):
    path: str
    size: float | None = None


class Page(pydantic.BaseModel):
    number: int


@dataclasses.dataclass
class Move:
    source: str


class Name(str):
    """A subclass of `str`, such as a library may return."""


app = Scheduler("http://127.0.0.1:1", name="shop", retry_seconds=0)


@app.task(queue="photos", max_retries=2, keys={"owner": "a"})
async def text(path: str) -> None: ...


@app.task()
async def anything(value) -> None: ...  # type: ignore[no-untyped-def]


@app.task()
async def shrink(photo: Photo) -> None: ...


@app.task()
async def render(page: Page) -> None: ...


@app.task()
async def move(what: Move) -> None: ...


@app.task()
async def resize(path: str, width: int = 3) -> None: ...


@app.task(keys={"owner": lambda path: path[:1]})
async def keyed(path: str) -> None: ...


@app.task()
async def with_default(count: int | None = 3) -> None: ...


@app.task(batch=Batch(size=3))
async def together(items: list[int]) -> None: ...


MANY: list[tuple[Task[Any], list[Any]]] = [
    (text, ["a", "b {", "null", "", Name("c")]),
    (anything, [None, {"a": None}, {}, [1, {"b": 2}], "x", 1.5]),
    (anything, [None, {"a": None}, {}, [1, {"b": 2}], "x", 1.5]),
    (anything, [msgspec.Raw(b'{"a": 1}'), msgspec.Raw(b"2")]),
    (shrink, [Photo("a"), Photo("b", 2.5), {"path": "c"}]),
    (render, [Page(number=1), {"number": 2}]),
    (move, [Move("a"), {"source": "b"}]),
    (resize, ["a", {"path": "b", "width": 4}]),
    (keyed, ["a1", "b1"]),
    (with_default, [1, None, 2]),
    (together, [1, 2, 3, 4]),
]


@pytest.fixture
def bodies(monkeypatch: pytest.MonkeyPatch) -> list[list[bytes]]:
    """Replaces the transport, and records the jobs of each request."""
    found: list[list[bytes]] = []

    async def request(method: str, path: str, body: bytes, **more: Any) -> Response:
        found.append([bytes(each) for each in msgspec.json.decode(body, type=list[msgspec.Raw])])
        ids = [str(number) for number, _ in enumerate(found[-1], 1)]
        return Response(201, {}, msgspec.json.encode({"ids": ids, "errors": [], "existing": [1]}))

    monkeypatch.setattr(app.client.transport, "request", request)
    return found


@pytest.mark.parametrize(("task", "values"), MANY)
async def test_batched_jobs_equal_individual_submissions(
    task: Task[Any], values: list[Any], bodies: list[list[bytes]]
) -> None:
    handles = await task.submit_many(iter(values), delay=5, description="spring")
    assert [handle.id for handle in handles] == [str(n) for n, _ in enumerate(values, 1)]
    assert [handle.is_new for handle in handles] == [n != 1 for n, _ in enumerate(values)]
    (many,) = bodies
    bodies.clear()
    for value in values:
        await task.with_options(delay=5, description="spring").submit(value)
    assert many == [job for body in bodies for job in body]


@pytest.mark.parametrize(
    ("task", "values", "told"),
    [
        (text, ["a", 5], "Expected `str`, got `int`"),
        (anything, [1.0, math.nan], "JSON cannot represent the number nan"),
        (anything, [[None], [math.inf]], "JSON cannot represent the number inf"),
        (anything, ["a", "\ud800"], "cannot be converted to JSON"),
        (anything, [1, msgspec.Raw(b"2, 3")], "does not match its declared type"),
        (shrink, [Photo("a"), {"size": 2}], "missing required field `path`"),
    ],
)
async def test_one_that_does_not_fit_is_refused_as_it_would_be_alone(
    task: Task[Any], values: list[Any], told: str, bodies: list[list[bytes]]
) -> None:
    with pytest.raises(PayloadInvalid, match=told) as many:
        await task.submit_many(values)
    with pytest.raises(PayloadInvalid) as alone:
        await task.submit(values[-1])
    assert str(many.value) == str(alone.value)
    assert bodies == []


async def test_each_job_carries_the_traceparent(bodies: list[list[bytes]]) -> None:
    trace = f"00-{'a' * 32}-{'b' * 16}-01"

    class Traces(Watcher):
        def traceparent(self) -> str:
            return trace

    WATCHERS.append(Traces())
    try:
        await text.submit_many(["a", "b"])
    finally:
        WATCHERS.pop()
    assert [msgspec.json.decode(job)["traceparent"] for job in bodies[0]] == [trace, trace]


def test_a_homogeneous_batch_is_a_sequence_of_requests() -> None:
    jobs = HomogeneousBatch(JobRequest(name="a", queue="q"), [b"1", b"[2]", b"3"])
    wanted = [JobRequest(name="a", queue="q", payload=msgspec.Raw(p)) for p in (b"1", b"[2]", b"3")]
    assert [*jobs] == wanted
    assert [*jobs[1:]] == wanted[1:]
    assert [*jobs.texts()] == [each.to_json() for each in wanted]


def test_an_empty_list_sends_no_request() -> None:
    assert asyncio.run(text.submit_many([])) == []
