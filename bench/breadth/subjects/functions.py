"""Durable functions. The size is the number of steps, calls or waits in one function."""

import asyncio
from collections.abc import Mapping, Sequence

from bench.breadth.application import app, double
from bench.breadth.interfaces import Sdk
from bench.breadth.workload import ASYNC_AND_KIT, SDK, Run, Setup, expect, workload
from quorate import Context, Retry, SyncContext, Task


async def same(number: int) -> int:
    return number


@app.task()
async def many_steps(count: int, ctx: Context) -> int:
    return sum([await ctx.run(number, same, number) for number in range(count)])


@app.task()
def blocking_steps(count: int, ctx: SyncContext) -> int:
    return sum(ctx.run(number, int, number) for number in range(count))


@app.task()
async def steps_with_undo(count: int, ctx: Context) -> int:
    return sum([await ctx.with_options(undo=same).run(n, same, n) for n in range(count)])


@app.task()
async def steps_with_backoff(count: int, ctx: Context) -> int:
    retry = Retry(base_seconds=5)
    return sum([await ctx.with_options(retry=retry).run(n, same, n) for n in range(count)])


async def first_number(lines: list[dict[str, int]]) -> int:
    return lines[0]["number"]


@app.task()
async def steps_with_lines(count: int, line_count: int, is_repeated: bool, ctx: Context) -> int:
    lines = [{"number": 1, "position": n} for n in range(line_count)]
    names = ["poll"] * count if is_repeated else range(count)
    return sum([await ctx.run(name, first_number, lines) for name in names])


@app.task()
async def calls(count: int, ctx: Context) -> int:
    return sum([await ctx.call(number, double, number) for number in range(count)]) // 2


@app.task()
async def parallel_calls(count: int, ctx: Context) -> int:
    results = await asyncio.gather(*(ctx.call(n, double, n) for n in range(count)))
    return sum(results) // 2


@app.task()
async def submissions(count: int, ctx: Context) -> int:
    jobs = [await ctx.submit(number, double, number) for number in range(count)]
    return sum([await job.result() for job in jobs]) // 2


@app.task()
async def sleeps(count: int, ctx: Context) -> int:
    for number in range(count):
        await ctx.sleep(number, 0.001)
    return sum(range(count))


def _declare(
    name: str,
    unit: str,
    task: Task[int],
    counts: Mapping[int, int],
    also_on: Sequence[Setup] = (),
) -> None:
    @workload(f"functions.{name}", unit, counts, ASYNC_AND_KIT, also_on=also_on)
    async def function(run: Run, sdk: Sdk) -> None:
        with run.timed(run.count * run.size):
            sums = [await sdk.result(task, run.size) for _ in range(run.count)]
        expect(sums, [sum(range(run.size))] * run.count)


_declare("steps", "step", many_steps, {2: 30, 200: 1}, [Setup.THREE_NODES, Setup.CELLS])
_declare("blocking-steps", "step", blocking_steps, {2: 30, 200: 1})
_declare("undo", "step", steps_with_undo, {2: 30, 200: 1})
_declare("step-backoff", "step", steps_with_backoff, {2: 30, 200: 1})
_declare("call", "call", calls, {2: 20, 60: 1}, [Setup.THREE_NODES])
_declare("parallel-calls", "call", parallel_calls, {2: 20, 200: 1})
_declare("submit", "job", submissions, {2: 20, 60: 1})
_declare("sleep", "sleep", sleeps, {2: 20, 50: 1})


def _declare_arguments(name: str, *, is_repeated: bool) -> None:
    @workload(f"functions.{name}", "step", {15: 200, 300: 100})
    async def function(run: Run, sdk: Sdk) -> None:
        """The size is the number of dicts in each step's argument."""
        with run.timed(run.count):
            total = await sdk.result(steps_with_lines, run.count, run.size, is_repeated)
        expect(total, run.count)


_declare_arguments("step-arguments", is_repeated=False)
_declare_arguments("repeated-name", is_repeated=True)


@app.task()
async def ask_count(text: str, ctx: Context) -> int | None:
    answer = await ctx.ask("How many?", int, timeout="1h", name="count", text=text)
    return answer and answer.value


@workload("functions.question", "question", {100: 50}, SDK)
async def question(run: Run, sdk: Sdk) -> None:
    async def all_questions() -> Sequence[object]:
        questions = await sdk(sdk.client.questions.list())
        return questions if len(questions) == run.count else ()

    with run.timed(run.count):
        jobs = await sdk.submit_many(ask_count, ["x" * run.size] * run.count)
        for each in await sdk.until(all_questions):
            await sdk(sdk.client.questions.answer(each.id, 7))
        answers = [await sdk(job.result()) for job in jobs]
    expect(answers, [7] * run.count)
