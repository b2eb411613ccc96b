"""Messages to a durable function. The size is the length of a message."""

import json

from bench.breadth.application import app
from bench.breadth.interfaces import Cli, Http, Sdk
from bench.breadth.workload import SDK, SDK_AND_KIT, Interface, Run, Setup, expect, workload
from quorate import Context

COUNTS = {10: 60, 20_000: 30}


@app.task()
async def reply_lengths(messages: int, ctx: Context) -> None:
    for turn in range(messages):
        message = await ctx.receive(turn, str, timeout="1h")
        await ctx.reply(message, len(message.payload))


@app.task()
async def add_lengths(messages: int, ctx: Context) -> int:
    total = 0
    for turn in range(messages):
        total += len((await ctx.receive(turn, str, timeout="1h")).payload)
    return total


@app.task()
async def publish_text(size: int, ctx: Context) -> None:
    await ctx.publish("text", "x" * size)
    await ctx.receive("end", str, timeout="1h")


@workload("mailboxes.request", "request", COUNTS, SDK_AND_KIT, also_on=[Setup.THREE_NODES])
async def request(run: Run, sdk: Sdk) -> None:
    job = await sdk.submit(reply_lengths, run.count)
    with run.timed(run.count):
        replies = [await sdk(job.request("x" * run.size)) for _ in range(run.count)]
    expect(replies, [run.size] * run.count)


@workload("mailboxes.request", "request", {10: 2}, [Interface.CLI])
async def request_from_cli(run: Run, cli: Cli) -> None:
    job = await cli.sdk.submit(reply_lengths, run.count)
    words = ["messages", "request", job.id, "--payload", json.dumps("x" * run.size)]
    with run.timed(run.count):
        replies = [cli(*words) for _ in range(run.count)]
    expect(replies, [[run.size]] * run.count)


@workload("mailboxes.send", "message", COUNTS, SDK_AND_KIT)
async def send(run: Run, sdk: Sdk) -> None:
    job = await sdk.submit(add_lengths, run.count)
    with run.timed(run.count):
        for _ in range(run.count):
            await sdk(job.send("x" * run.size))
        total = await sdk(job.result())
    expect(total, run.count * run.size)


@workload("mailboxes.send", "message", COUNTS, [Interface.HTTP])
async def send_over_http(run: Run, http: Http) -> None:
    job = await http.sdk.submit(add_lengths, run.count)
    with run.timed(run.count):
        for _ in range(run.count):
            http.post(f"/v1/jobs/{job.id}/messages", {"payload": "x" * run.size})
        total = job.result()
    expect(total, run.count * run.size)


@workload("mailboxes.state", "read", {10: 300, 20_000: 300}, SDK)
async def state(run: Run, sdk: Sdk) -> None:
    job = await sdk.submit(publish_text, run.size)
    await sdk(job.state("text", wait=30))
    with run.timed(run.count):
        texts = [await sdk(job.state("text")) for _ in range(run.count)]
    expect(texts, ["x" * run.size] * run.count)
    await sdk(job.send("end"))
