"""Partial results. The size is the number of pieces that a job sends."""

from bench.breadth.application import app
from bench.breadth.interfaces import Http, Sdk
from bench.breadth.workload import SDK, Interface, Run, Setup, expect, workload
from quorate import Context

COUNTS = {10: 30, 3000: 2}


@app.task()
async def send_pieces(count: int, ctx: Context) -> None:
    async def generate() -> None:
        for number in range(count):
            await ctx.send(number)

    await ctx.run("generate", generate)


@app.task()
async def call_streaming(count: int, ctx: Context) -> None:
    with ctx.streaming():
        await ctx.call("answer", send_pieces, count)


@workload("streams.pieces", "piece", COUNTS, SDK, also_on=[Setup.THREE_NODES])
async def pieces(run: Run, sdk: Sdk) -> None:
    read = []
    with run.timed(run.count * run.size):
        for _ in range(run.count):
            job = await sdk.submit(send_pieces, run.size)
            read += await sdk.listed(job.stream())
    expect(read, list(range(run.size)) * run.count)


@workload("streams.pieces", "piece", COUNTS, [Interface.HTTP])
async def pieces_over_http(run: Run, http: Http) -> None:
    streams = []
    with run.timed(run.count * run.size):
        for _ in range(run.count):
            job_id = http.post("/v1/jobs", {"name": "send_pieces", "payload": run.size})["job_id"]
            streams.append(http.send("GET", f"/v1/jobs/{job_id}/events"))
    expect([stream.count(b"event: piece") for stream in streams], [run.size] * run.count)


@workload("streams.called", "piece", COUNTS, (*SDK, Interface.KIT))
async def called(run: Run, sdk: Sdk) -> None:
    read = []
    with run.timed(run.count * run.size):
        for _ in range(run.count):
            job = await sdk.submit(call_streaming, run.size)
            read += await sdk.listed(job.stream())
    expect(read, list(range(run.size)) * run.count)


@workload("streams.resumed", "resumption", {10: 80, 3000: 40})
async def resumed(run: Run, sdk: Sdk) -> None:
    """A reader resumes the stream before its last five pieces."""
    job = await sdk.submit(send_pieces, run.size)
    stream = job.stream()
    positions = [stream.position async for _ in stream]
    with run.timed(run.count):
        rests = [await sdk.listed(job.stream(after=positions[-6])) for _ in range(run.count)]
    expect(rests, [list(range(run.size))[-5:]] * run.count)


@app.task()
async def draft_and_review(count: int, ctx: Context) -> None:
    async def generate() -> None:
        for number in range(count):
            await ctx.send(number)

    await ctx.run("draft", generate)
    await ctx.run("review", generate)


@workload("streams.until", "piece", COUNTS, (*SDK, Interface.KIT))
async def until_step(run: Run, sdk: Sdk) -> None:
    read = []
    with run.timed(run.count * run.size):
        for _ in range(run.count):
            job = await sdk.submit(draft_and_review, run.size)
            read += await sdk.listed(job.stream(until="draft"))
            await sdk(job.result())
    expect(read, list(range(run.size)) * run.count)
