"""`eager` gives readers the same stream as a cluster does."""

from typing import Any

import pytest

from quorate import Context, JobFailed, NonRetryable, QuorateError, Restart, Scheduler, Worker
from quorate.testing import eager, local_node, run_task

app = Scheduler(name="shop")
retried = app.task(max_retries=2, retry={"strategy": "fixed", "base_seconds": 0.01})


@retried
def model(ctx: Context, prompt: str) -> str:
    ctx.send(f"{prompt} {ctx.attempt}")
    if ctx.attempt == 1:
        raise ConnectionError
    return prompt


@retried
async def agent(ctx: Context, asks: bool = False) -> str:
    tries: list[None] = []

    async def plan() -> None:
        tries.append(None)
        await ctx.send(len(tries))
        if len(tries) == 1:
            raise ConnectionError

    await ctx.run("plan", plan)
    await ctx.call("private", model, "hidden")
    with ctx.streaming():
        answer = await ctx.call("answer", model, "token")
    return (await ctx.ask("Send?", bool, timeout="1d")).by if asks else answer  # type: ignore[union-attr]


@app.task()
async def fails(ctx: Context) -> None:
    await ctx.send("so far")
    raise NonRetryable("no")


EXPECTED = [1, Restart("plan"), 2, "token 1", Restart("answer"), "token 2"]


async def test_a_cluster_gives_the_expected_stream() -> None:
    async with local_node() as url:
        app.use_nodes([url])
        async with Worker(app):
            assert [item async for item in (await agent.submit()).stream()] == EXPECTED
        await app.close()


async def test_a_blocking_reader_resumes() -> None:
    with eager(app):
        job = app.handle_sync((await agent.submit()).id)
        stream = job.stream()
        read = [(item, stream.step, stream.position) for item in stream]
        assert [item for item, _, _ in read] == EXPECTED
        assert (stream.step, stream.result) == ("answer", "token")
        for count, (_, _, position) in enumerate(read, 1):
            assert [*job.stream(after=position)] == EXPECTED[count:]
        assert [*job.stream(only_new=True)] == []


async def test_a_reader_answers_a_question_in_mid_stream() -> None:
    with eager(app):
        job = await agent.submit(asks=True)
        stream, items = job.stream(), list[Any]()
        with pytest.raises(QuorateError, match="waits for 'Send"):
            async for item in stream:
                items.append(item)
        assert items == EXPECTED
        (question,) = await app.client.questions.list(job_id=job.id)
        await app.client.questions.answer(question.id, True, name="ann")
        assert [item async for item in stream] == []
        assert stream.result == "ann, by test"


async def test_the_stream_of_a_failed_job_raises() -> None:
    with eager(app):
        items = aiter((await fails.submit()).stream())
        assert await anext(items) == "so far"
        with pytest.raises(JobFailed):
            await anext(items)


async def test_run_task_says_how_to_pass_several_arguments() -> None:
    with pytest.raises(TypeError, match=r'as one dict: \{"prompt": \.\.\.\}'):
        await run_task(model, "a", 1)  # type: ignore[arg-type]
