"""A called job streams to its caller's readers, who can resume at any position."""

import asyncio
from collections import defaultdict
from typing import Any

import pytest

from cluster.machine.stored.durable.tables import streamed_calls
from quorate import (
    BeginAgain,
    Context,
    Gap,
    Handle,
    JobCancelled,
    JobFailed,
    NonRetryable,
    Restart,
    RetryLater,
)
from quorate.wire.parsing.stream_positions import OPEN_CALLS_MAX
from tests.quorate.observed_nodes import ObservedCluster, simulation

WORDS = [f"word {number}" for number in range(10)]


async def read(job: Handle[Any], after: str | None = None) -> list[tuple[Any, Any, str | None]]:
    """Returns the step, the item and the position of everything that the stream yields."""
    stream = job.stream(after=after)
    return [(stream.step, item, stream.position) async for item in stream]


async def items_of(job: Handle[Any], after: str | None = None) -> list[Any]:
    return [item for _, item, _ in await read(job, after)]


class Page:
    """Shows each step's pieces, and reconnects after every item with only its position."""

    def __init__(self) -> None:
        self.shown: dict[Any, list[Any]] = defaultdict(list)
        self.position: str | None = None

    async def follow(self, job: Handle[Any]) -> None:
        while True:
            stream = job.stream(after=self.position)
            items: Any = aiter(stream)
            item = await anext(items, None)
            await items.aclose()
            if item is None:
                return
            self.position = stream.position
            if isinstance(item, Restart):
                self.shown.pop(item.step, None)
            elif not isinstance(item, Gap):
                self.shown[stream.step].append(item)


def define_agent(cluster: ObservedCluster) -> Any:
    @cluster.app.task(max_retries=5)
    async def model(ctx: Context) -> None:
        if ctx.attempt == 1:
            raise RetryLater(1)
        for word in WORDS:
            await ctx.send(word)
            await asyncio.sleep(1)

    @cluster.app.task()
    async def agent(ctx: Context) -> None:
        async def say(text: str) -> None:
            await ctx.send(text)

        await ctx.run("greet", say, "hello")
        with ctx.streaming():
            await ctx.call("draft", model)
        await ctx.call("private", model)
        await ctx.sleep("approval", 100)
        with ctx.streaming():
            await ctx.call("answer", model)
        await ctx.run("part", say, "bye")

    return agent


@simulation()
async def test_readers_get_the_requested_calls_in_order(cluster: ObservedCluster) -> None:
    agent = define_agent(cluster)
    await cluster.start_worker()
    job = await agent.submit()
    early = await read(job)
    assert [(step, item) for step, item, _ in early] == [
        ("greet", "hello"),
        *[("draft", word) for word in WORDS],
        *[("answer", word) for word in WORDS],
        ("part", "bye"),
    ]
    items = [item for _, item, _ in early]
    assert await items_of(job) == items  # The draft has ended more than a minute ago.
    assert [item async for item in job.stream(step="answer")] == WORDS
    for count, (_, _, position) in enumerate(early, 1):
        assert await items_of(job, position) == items[count:]
    await asyncio.sleep(130)
    assert set(await items_of(job)) == {Gap()}


@pytest.mark.parametrize("seconds", [4.5, 10.6, 50])
@pytest.mark.parametrize("lost", ["worker", "leader", "worker and leader"])
@simulation(nodes=3)
async def test_a_page_shows_each_answer_once(
    cluster: ObservedCluster, lost: str, seconds: float
) -> None:
    agent = define_agent(cluster)
    worker = await cluster.start_worker()
    job = await agent.submit()
    page = Page()
    following = asyncio.create_task(page.follow(job))
    await asyncio.sleep(seconds)
    assert page.shown["draft"]
    if "worker" in lost:
        cluster.kill_worker(worker)
    if "leader" in lost:
        cluster.kill(0)
    await cluster.start_worker()
    await following
    assert page.shown == {"greet": ["hello"], "draft": WORDS, "answer": WORDS, "part": ["bye"]}


@simulation()
async def test_parallel_calls_and_their_steps_keep_their_names(cluster: ObservedCluster) -> None:
    count = OPEN_CALLS_MAX + 2

    @cluster.app.task()
    async def model(ctx: Context) -> None:
        tries: list[None] = []

        async def write() -> None:
            tries.append(None)
            await ctx.send(len(tries))
            await asyncio.sleep(1)
            if len(tries) == 1:
                raise ConnectionError

        await ctx.run("write", write)

    @cluster.app.task()
    async def agent(ctx: Context) -> None:
        with ctx.streaming():
            await asyncio.gather(*(ctx.call(f"call {n}", model) for n in range(count)))

    await cluster.start_worker()
    page = Page()
    job = await agent.submit()
    await page.follow(job)
    assert page.shown == {(f"call {n}", "write"): [2] for n in range(count)}
    assert [item async for item in job.stream(step=("call 1", "write"))][-1:] == [2]


@simulation()
async def test_a_repeated_name_restarts_and_dropped_calls_are_a_gap(
    cluster: ObservedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streamed_calls, "CALLS_MAX", 2)
    monkeypatch.setattr(streamed_calls, "ALL_CALLS_MAX", 2)

    @cluster.app.task()
    async def model(ctx: Context, turn: int) -> None:
        await ctx.send(turn)
        await asyncio.sleep(1)

    @cluster.app.task()
    async def chat(ctx: Context, turn: int) -> None:
        with ctx.streaming():
            await ctx.call("answer", model, turn)
        if turn < 3:
            raise BeginAgain({"turn": turn + 1})

    await cluster.start_worker()
    job = await chat.submit(1)
    assert await items_of(job) == [1, Restart("answer"), 2, Restart("answer"), 3]
    assert await items_of(job) == [Gap(), 2, Restart("answer"), 3]
    assert await items_of(await chat.submit(3)) == [3]  # It takes the room of the first chat.
    assert await items_of(job) == [Gap()]


@simulation()
async def test_a_new_reader_joins_a_call_that_is_then_cancelled(cluster: ObservedCluster) -> None:
    agent = define_agent(cluster)
    await cluster.start_worker()
    job = await agent.submit()
    async for item in job.stream():
        if item == WORDS[3]:
            break
    items = aiter(job.stream(only_new=True))
    assert await anext(items) == WORDS[4]
    await job.cancel()
    with pytest.raises(JobCancelled):
        await anext(items)


@simulation()
async def test_a_reader_resumes_after_a_retry_by_hand(cluster: ObservedCluster) -> None:
    @cluster.app.task(max_retries=0)
    async def model(ctx: Context) -> None:
        await ctx.send(len(runs))
        runs.append(None)
        await asyncio.sleep(1)
        if len(runs) == 1:
            raise NonRetryable("no")

    @cluster.app.task(max_retries=0)
    async def agent(ctx: Context) -> None:
        with ctx.streaming():
            await ctx.call("answer", model)

    runs: list[None] = []
    await cluster.start_worker()
    job = await agent.submit()
    page = Page()
    with pytest.raises(JobFailed):
        await page.follow(job)
    assert page.shown == {"answer": [0]}
    await cluster.app.client.jobs.retry(job.id)
    for each in (page, Page()):
        await each.follow(job)
        assert each.shown == {"answer": [1]}
    assert (await cluster.app.client.jobs.erase([job.id], descendants=True)).complete
    assert not cluster.leader.raft.state.tables[streamed_calls.StreamedCalls]


@pytest.mark.parametrize("position", ["end", "7", "p1", "p1.2_3_4", "p1.2\r\nHost: other"])
@simulation()
async def test_a_text_that_is_no_position_is_refused(
    cluster: ObservedCluster, position: str
) -> None:
    with pytest.raises(ValueError, match="must be the `position` of a stream"):
        cluster.app.handle("1").stream(after=position)
